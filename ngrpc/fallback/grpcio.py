"""The fallback for installations without the compiled extension: grpcio, adapted to behave like ngrpc."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Callable, Iterable
from functools import partial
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

_ANY_METHOD = "/ngrpc/Nothing"
"""The path of a dummy call: grpcio reports why connecting failed only in the status of a call."""

_NEXT_ATTEMPT_S = 0.65
"""Long enough for one more attempt of grpcio, if callers limit its reconnect backoff to half a second."""


_WAITING_MAX: Final = 2**31 - 1
"""The limit on pending calls, which no handler has begun yet. By default grpcio cancels some of them from
1,000 on, and nobody could tell whether they were answered."""


def server(
    *,
    options: Iterable[tuple[str, Any]] | None = None,
    refusal_metadata: object = (),
    ignored_metadata: object = (),
    http1: Callable[[], asyncio.Protocol] | None = None,
    **arguments: Any,
) -> Any:
    """Return a grpc.aio.Server that does not cancel calls in a burst, and leaves descriptors for other uses.

    The two kinds of metadata have no effect here: grpcio adds nothing to refusals, and has a task for each
    call.
    """
    ignore_poller_errors()
    given = tuple(options or ())
    settings = Settings.of(given)
    # grpcio counts only its own connections, not other open files of the process, such as those of other
    # servers.
    connections_max = (descriptors_max() - settings.spare_descriptors) // 4
    ours = (
        ("grpc.server.max_pending_requests", _WAITING_MAX),
        ("grpc.server.max_pending_requests_hard_limit", _WAITING_MAX),
        (
            "grpc.max_allowed_incoming_connections",
            min(connections_max, settings.connections_max, _WAITING_MAX),
        ),
    )
    make_server = partial(grpc.aio.server, options=(*ours, *given), **arguments)
    return make_server() if http1 is None else RelayServer(make_server, settings, http1)


async def take_each(call: Any, take: Callable[[bytes], None]) -> None:
    """Like ngrpc.rpc.call.take_each, but each message takes an event loop iteration."""
    while isinstance(message := await call.read(), bytes):
        take(message)


def write_through(call: Any) -> None:
    """Stands in for ngrpc.rpc.call.write_through. With grpcio, each write takes an event loop iteration."""


def has_room_for(call: Any, size_bytes: int) -> bool:
    """Stands in for ngrpc.rpc.server_call.has_room_for. grpcio does not limit unsent responses."""
    return True


async def reserve_room(context: Any, size_bytes: int) -> None:
    """Stands in for ngrpc.rpc.server_call.reserve_room."""


def send_away(context: Any) -> None:
    """Stands in for ngrpc.rpc.server_call.send_away. grpcio cannot end a single connection."""


_process_id = 0
"""The process that made the first channel."""


def _check_process() -> None:
    """grpcio's threads do not survive a fork: in the new process, calls would never end."""
    global _process_id
    _process_id = _process_id or os.getpid()
    if _process_id != os.getpid():
        raise RuntimeError(
            "grpcio cannot be used both before and after a fork. Open the client only in the new process, or "
            "start that by 'spawn'. ngrpc.WHY_GRPCIO says why grpcio is used here"
        )


class Channel:
    """A grpc.aio.Channel whose `channel_ready` fails without a server, instead of trying forever."""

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
        """Whether there is a connection now."""
        return self._channel.get_state() is grpc.ChannelConnectivity.READY

    async def channel_ready(self) -> None:
        """Wait until there is a connection. Raises OSError."""
        had_failed = self._channel.get_state() is grpc.ChannelConnectivity.TRANSIENT_FAILURE
        while (state := self._channel.get_state(try_to_connect=True)) is not grpc.ChannelConnectivity.READY:
            if state is not grpc.ChannelConnectivity.TRANSIENT_FAILURE:
                await self._channel.wait_for_state_change(state)
                continue
            if had_failed:
                # grpcio goes on dialling, and changes the state only on success.
                had_failed = False
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(_NEXT_ATTEMPT_S):
                        await self._channel.wait_for_state_change(state)
                        continue
            raise ConnectionError(await self._failure())

    async def _failure(self) -> str:
        try:
            await self._channel.unary_unary(_ANY_METHOD)(b"", timeout=1.0)
        except grpc.aio.AioRpcError as error:
            return error.details() or ""
        return "the connection was lost at once"


def insecure_channel(
    target: str, options: Iterable[tuple[str, Any]] | None = None, compression: Any = None
) -> Channel:
    _check_process()
    return Channel(grpc.aio.insecure_channel(target, options=tuple(options or ()), compression=compression))


def secure_channel(
    target: str, credentials: Any, options: Iterable[tuple[str, Any]] | None = None, compression: Any = None
) -> Channel:
    _check_process()
    return Channel(
        grpc.aio.secure_channel(target, credentials, options=tuple(options or ()), compression=compression)
    )


def server_credentials(
    certificate: str, key: str, client_authorities: str = "", restrictions: Restrictions = UNRESTRICTED
) -> Any:
    """Like `ngrpc.server_credentials`, but grpcio reads the files only once, and refuses restrictions."""
    _refuse(restrictions)
    context = tls.server_credentials(certificate, key, client_authorities)  # its errors are clearer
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
            "the compiled part of ngrpc"
        )


def _read(path: str) -> bytes | None:
    return Path(path).read_bytes() if path else None
