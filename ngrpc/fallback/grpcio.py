"""The fallback for installations without the compiled extension: grpcio, adapted to behave like ngrpc."""

import asyncio
import contextlib
import os
from collections.abc import Callable, Iterable
from functools import cache, partial
from pathlib import Path
from typing import Any, Final

import grpc
import grpc.aio

from ngrpc.fallback.grpcio_loops import ignore_poller_errors
from ngrpc.fallback.relay import RelayServer
from ngrpc.options import Settings
from ngrpc.sockets.listener import descriptors_max
from ngrpc.tls import credentials as tls
from ngrpc.tls.restrictions import UNRESTRICTED, Restrictions

ClientCall = grpc.aio.Call
ServerContext = grpc.aio.ServicerContext

_DUMMY_METHOD = "/ngrpc/Nothing"
"""The path of a dummy call: grpcio reports why connecting failed only in the status of a call."""

_NEXT_ATTEMPT_S = 0.65
"""The time to wait for grpcio's next connection attempt, assuming a reconnect backoff of at most 0.5 s."""


_PENDING_CALLS_MAX: Final = 2**31 - 1
"""The limit on calls that are waiting for a handler. By default grpcio starts cancelling them at 1,000, and
their outcome would be unknown."""


@cache
def _silence_grpcio() -> None:
    """Keep grpcio from logging forks and lost connections to the application's stderr.

    grpcio reads GRPC_VERBOSITY when the first channel initializes its core. That must not happen at import
    time, since the process may still fork.
    """
    if "GRPC_VERBOSITY" not in os.environ:
        os.environ["GRPC_VERBOSITY"] = "NONE"
        grpc.insecure_channel("unix:unused").close()  # it dials only for a call
        os.environ.pop("GRPC_VERBOSITY", None)


def server(
    *,
    options: Iterable[tuple[str, Any]] | None = None,
    refusal_metadata: object = (),
    ignored_metadata: object = (),
    http1: Callable[[], asyncio.Protocol] | None = None,
    **arguments: Any,
) -> Any:
    """Return a grpc.aio.Server that does not cancel calls in a burst, and leaves spare file descriptors.

    The two metadata arguments have no effect: grpcio adds nothing to refusals, and runs each call in a task.
    """
    _silence_grpcio()
    ignore_poller_errors()
    user_options = tuple(options or ())
    settings = Settings.of(user_options)
    # grpcio counts only its own connections, not the process's other files and sockets.
    connections_max = (descriptors_max() - settings.spare_descriptors) // 4
    defaults = (
        ("grpc.server.max_pending_requests", _PENDING_CALLS_MAX),
        ("grpc.server.max_pending_requests_hard_limit", _PENDING_CALLS_MAX),
        (
            "grpc.max_allowed_incoming_connections",
            min(connections_max, settings.connections_max, _PENDING_CALLS_MAX),
        ),
    )
    make_server = partial(grpc.aio.server, options=(*defaults, *user_options), **arguments)
    return make_server() if http1 is None else RelayServer(make_server, settings, http1)


async def take_each(call: Any, take: Callable[[bytes], None]) -> None:
    """Like ngrpc.rpc.call.take_each, but each message takes an event loop iteration."""
    while isinstance(message := await call.read(), bytes):
        take(message)


def write_through(call: Any) -> None:
    """Replaces ngrpc.rpc.call.write_through. With grpcio, each write takes an event loop iteration."""


def has_room_for(call: Any, size_bytes: int) -> bool:
    """Replaces ngrpc.rpc.server_call.has_room_for. grpcio does not limit unsent responses."""
    return True


async def reserve_room(context: Any, size_bytes: int) -> None:
    """Replaces ngrpc.rpc.server_call.reserve_room."""


def send_away(context: Any) -> None:
    """Replaces ngrpc.rpc.server_call.send_away. grpcio cannot close a single connection."""


_process_id = 0
"""The process that created the first channel."""


def _check_process() -> None:
    """Refuse to run after a fork. grpcio's threads do not survive it, so calls in the child would hang."""
    global _process_id
    _process_id = _process_id or os.getpid()
    if _process_id != os.getpid():
        raise RuntimeError(
            "grpcio cannot be used both before and after a fork. Open the client only in the child process, "
            "or use the 'spawn' start method. ngrpc.WHY_GRPCIO explains why grpcio is in use"
        )


class Channel:
    """A grpc.aio.Channel whose `channel_ready` fails without a server, instead of retrying forever."""

    def __init__(self, channel: Any) -> None:
        self._channel = channel
        ignore_poller_errors()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._channel, name)

    async def __aenter__(self) -> Channel:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._channel.close()

    @property
    def is_ready(self) -> bool:
        return self._channel.get_state() is grpc.ChannelConnectivity.READY

    async def channel_ready(self) -> None:
        """Wait until the channel is connected. Raises OSError."""
        had_failed = self._channel.get_state() is grpc.ChannelConnectivity.TRANSIENT_FAILURE
        while (state := self._channel.get_state(try_to_connect=True)) is not grpc.ChannelConnectivity.READY:
            if state is not grpc.ChannelConnectivity.TRANSIENT_FAILURE:
                await self._channel.wait_for_state_change(state)
                continue
            if had_failed:
                # grpcio keeps dialling, and changes state only on success.
                had_failed = False
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(_NEXT_ATTEMPT_S):
                        await self._channel.wait_for_state_change(state)
                        continue
            raise ConnectionError(await self._failure())

    async def _failure(self) -> str:
        try:
            await self._channel.unary_unary(_DUMMY_METHOD)(b"", timeout=1.0)
        except grpc.aio.AioRpcError as error:
            return error.details() or ""
        return "the connection was lost immediately"


def insecure_channel(
    target: str, options: Iterable[tuple[str, Any]] | None = None, compression: Any = None
) -> Channel:
    _check_process()
    _silence_grpcio()
    return Channel(grpc.aio.insecure_channel(target, options=tuple(options or ()), compression=compression))


def secure_channel(
    target: str, credentials: Any, options: Iterable[tuple[str, Any]] | None = None, compression: Any = None
) -> Channel:
    _check_process()
    _silence_grpcio()
    return Channel(
        grpc.aio.secure_channel(target, credentials, options=tuple(options or ()), compression=compression)
    )


def server_credentials(
    certificate: str, key: str, client_authorities: str = "", restrictions: Restrictions = UNRESTRICTED
) -> Any:
    """Like `ngrpc.server_credentials`, but grpcio reads the files only once, and refuses restrictions."""
    _refuse(restrictions)
    # Our own loader validates the files first, because its errors are clearer than grpcio's.
    context = tls.server_credentials(certificate, key, client_authorities)
    pair = (Path(key).read_bytes(), Path(certificate).read_bytes())
    credentials: Any = grpc.ssl_server_credentials(
        [pair], _read(client_authorities), bool(client_authorities)
    )
    credentials.context = context  # for a RelayServer, which does the handshakes itself
    return credentials


def channel_credentials(
    authorities: str = "", certificate: str = "", key: str = "", restrictions: Restrictions = UNRESTRICTED
) -> Any:
    _refuse(restrictions)
    tls.channel_credentials(authorities, certificate, key)
    return grpc.ssl_channel_credentials(_read(authorities), _read(key), _read(certificate))


def _refuse(restrictions: Restrictions) -> None:
    if restrictions != UNRESTRICTED:
        raise ValueError(
            "grpcio cannot restrict TLS versions, cipher suites, names or revoked certificates: that needs "
            "ngrpc's compiled extension"
        )


def _read(path: str) -> bytes | None:
    return Path(path).read_bytes() if path else None
