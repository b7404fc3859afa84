"""A pooled gRPC client for calls to participants.

Each channel connects to one IP address that the allow list permits. Calls to that address share it.

gRPC reports both a failed dial and a broken call as UNAVAILABLE. A call therefore waits for its connection
first, and only a failure during that wait counts as not sent. After that, gRPC retries a call only if the
server states that it did not start the call.

A channel is retired when a call times out, since its connection may be silently dead. It is also retired when
it loses its connection, since its server may be down while another address of the host works. A retired
channel takes no new calls, and is closed after its last call ends.
"""

import asyncio
import ssl
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Final, NamedTuple

import ngrpc
from coordinator.participants.connections import NoConnection, describe_connect_error, first_reachable
from coordinator.participants.target import Address, Origin, Target, host_and_port
from quorumlog._protocol.grpc_calls import TRAILER_BYTES_MAX, Metadata

RESPONSE_BYTES_MAX: Final = 4 << 20
"""gRPC's default, and hence DTM's. The response must be read in full, because the status comes after it."""
IDLE_CHANNELS_MAX: Final = 64
"""Above this many channels, idle ones are closed to make room. Admission control limits the busy ones."""
IDLE_CHANNEL_S: Final = 30.0
"""A channel without calls is closed after at most twice this time."""
DEADLINE_MARGIN_S: Final = 0.1
"""The gRPC deadline is this much later than the caller's timeout, so that the timeout always fires first."""

_OPTIONS: Final = (
    ("grpc.max_receive_message_length", RESPONSE_BYTES_MAX),
    ("grpc.max_metadata_size", TRAILER_BYTES_MAX),
    ("grpc.primary_user_agent", "quorumlog"),
    # These apply if grpcio replaces ngrpc. A proxy would bypass the allow list, and a new channel must not
    # inherit the reconnect backoff of another.
    ("grpc.enable_http_proxy", 0),
    ("grpc.use_local_subchannel_pool", 1),
)


class Status(NamedTuple):
    code: str
    """The name of the status code, such as OK."""
    details: str = ""
    pushback: str = ""
    """The backoff that the server requested in the `grpc-retry-pushback-ms` trailer."""


@dataclass(slots=True, eq=False)
class _Entry:
    key: tuple[Origin, Address]
    channel: ngrpc.Channel
    calls: int = 0
    has_connected: bool = False
    was_used: bool = True
    """Whether a call has begun since the last sweep."""


class Channels:
    """A pool of gRPC channels, keyed by origin and IP address."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._current: dict[tuple[Origin, Address], _Entry] = {}
        """The channels that take new calls."""
        self._open: set[_Entry] = set()
        self._closing: set[asyncio.Task[None]] = set()
        self._sweep: asyncio.TimerHandle | None = None
        self._is_closed = False

    async def exchange(
        self,
        target: Target,
        addresses: Sequence[Address],
        message: bytes,
        metadata: Metadata,
        timeout_s: float,
        before_sending: Callable[[], None],
    ) -> Status:
        """Call a method at one of the addresses of `target`. The caller enforces `timeout_s`.

        `before_sending` is called once there is a connection. Raises NoConnection, but only before that.
        """
        entry = self._find(target.origin, addresses) or await self._add(target, addresses)
        entry.calls, entry.was_used, call = entry.calls + 1, True, None
        try:
            if not entry.channel.is_ready:
                await _connect(entry.channel)
            entry.has_connected = True
            before_sending()
            method = entry.channel.unary_unary(target.path)
            call = method(message, timeout=timeout_s + DEADLINE_MARGIN_S, metadata=tuple(metadata))
            code = (await call.code()).name
            if code == "OK":
                return Status(code)
            trailers = {name: value for name, value in await call.trailing_metadata() or ()}
            return Status(code, await call.details() or "", trailers.get("grpc-retry-pushback-ms", ""))
        except BaseException:
            self._retire(entry)
            if call is not None:
                call.cancel()
            raise
        finally:
            entry.calls -= 1
            if self._current.get(entry.key) is not entry:
                self._retire(entry)

    async def close(self) -> None:
        """Close every channel. Calls in flight end as CANCELLED."""
        self._is_closed = True
        if self._sweep is not None:
            self._sweep.cancel()
        self._current.clear()
        for entry in [*self._open]:
            self._close(entry)
        await asyncio.gather(*self._closing)

    def _find(self, origin: Origin, addresses: Sequence[Address]) -> _Entry | None:
        """Return a channel that is connected or connecting for the first time. Retire disconnected ones."""
        for address in addresses:
            if entry := self._current.get((origin, address)):
                if entry.channel.is_ready or not entry.has_connected:
                    return entry
                self._retire(entry)
        return None

    async def _add(self, target: Target, addresses: Sequence[Address]) -> _Entry:
        origin = target.origin
        try:
            address = await first_reachable(addresses, origin.port)
        except OSError as error:
            raise NoConnection(f"no connection: {describe_connect_error(error)}") from error
        if self._is_closed:
            raise NoConnection("this node is shutting down")
        if entry := self._find(origin, addresses):  # another call was faster
            return entry
        excess = len(self._current) + 1 - IDLE_CHANNELS_MAX
        for idle in [each for each in self._current.values() if not each.calls][: max(excess, 0)]:
            self._retire(idle)
        entry = self._current[origin, address] = _Entry((origin, address), self._channel(target, address))
        self._open.add(entry)
        self._sweep = self._sweep or self._loop.call_later(IDLE_CHANNEL_S, self._close_idle)
        return entry

    def _channel(self, target: Target, address: Address) -> ngrpc.Channel:
        where = host_and_port(str(address), target.port)
        options = [*_OPTIONS, ("grpc.default_authority", target.authority)]
        if not target.origin.is_tls:
            return ngrpc.insecure_channel(where, options)
        options.append(("grpc.ssl_target_name_override", target.host))
        return ngrpc.secure_channel(where, self._credentials, options)

    @cached_property
    def _credentials(self) -> Any:
        """The system's CAs, as for https. grpcio would use a list of its own."""
        return ngrpc.channel_credentials((ngrpc.WHY_GRPCIO and ssl.get_default_verify_paths().cafile) or "")

    def _close_idle(self) -> None:
        for entry in [*self._current.values()]:
            if not (entry.calls or entry.was_used):
                self._retire(entry)
            entry.was_used = False
        self._sweep = self._loop.call_later(IDLE_CHANNEL_S, self._close_idle) if self._current else None

    def _retire(self, entry: _Entry) -> None:
        """Stop using a channel for new calls, and close it if it is idle."""
        if self._current.get(entry.key) is entry:
            del self._current[entry.key]
        if not entry.calls and entry in self._open:
            self._close(entry)

    def _close(self, entry: _Entry) -> None:
        self._open.remove(entry)
        closing = self._loop.create_task(entry.channel.close())
        self._closing.add(closing)
        closing.add_done_callback(self._closing.discard)


async def _connect(channel: ngrpc.Channel) -> None:
    try:
        await channel.channel_ready()
    except (OSError, RuntimeError) as error:  # uvloop raises RuntimeErrors, too
        raise NoConnection(f"no gRPC connection: {describe_connect_error(error) or 'no answer'}") from error
