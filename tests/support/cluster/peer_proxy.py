"""A proxy in front of the peer port of a member. It forwards TCP, and a test can let it reset, delay or
refuse connections.

Members connect to each other through it, because the member advertises the address of the proxy. The
handshake contains the name of the member that connects, so the proxy knows whose connection it is.
"""

import asyncio
import contextlib
import random
import socket
import struct
from collections.abc import Callable, Collection, Mapping
from pathlib import Path
from typing import Any

from tests.support.cluster.cluster import LocalCluster
from tests.support.ports import free_port
from tests.support.relay import Relay, Splice

SNIFFED_BYTES_MAX = 4096
RESET = struct.pack("ii", 1, 0)
"""SO_LINGER without a delay: closing the socket then resets the connection."""


class ProxiedCluster(LocalCluster):
    """Members that reach each other through proxies. Only the first one starts elections quickly, so it
    leads at the beginning. The others wait for most of a minute before they start one."""

    def __init__(self, directory: Path, *, first_election_ms: int = 5000, **options: Any) -> None:
        self._ports: dict[str, int] = {}
        super().__init__(directory, election_ms=first_election_ms, **options)

    def command(self, index: int, **changed: str) -> list[str]:
        url = f"http://127.0.0.1:{self.real_port(index)}"
        patience = [] if index == 0 else ["--election-timeout", "50000"]
        return [*super().command(index, **{"listen_peer_urls": url, **changed}), *patience]

    def real_port(self, index: int) -> int:
        return self._ports.setdefault(self.members[index].name, free_port())

    def proxies(self) -> list[PeerProxy]:
        # The field `name` of a Handshake (peer.proto): its tag, its length, and the name.
        dialling = {
            f":{chr(len(member.name))}{member.name}".encode(): i for i, member in enumerate(self.members)
        }
        return [
            PeerProxy(member.peer_port, self.real_port(i), dialling) for i, member in enumerate(self.members)
        ]


class PeerProxy(Relay):
    """Use it as an async context manager. `dialling` maps the text that identifies a member in a
    handshake to its number."""

    def __init__(self, port: int, target_port: int, dialling: Mapping[bytes, int]) -> None:
        super().__init__(target_port)
        self.port = port
        self._dialling = dialling
        self._begins: dict[Splice, bytes] = {}
        """The first bytes of connections whose member is not known yet."""
        self._dialled_by: dict[Splice, int] = {}
        self._queue: contextlib.ExitStack | None = None
        self.delay_s: Callable[[], float] = lambda: 0.0
        """Returns the delay of the next bytes. Later bytes wait too, as after a lost packet."""

    async def __aenter__(self) -> PeerProxy:
        await super().__aenter__()
        return self

    async def open(self) -> None:
        """Accept connections again."""
        self.close()
        await self.listen()

    def close(self) -> None:
        """Refuse new connections. Existing ones stay."""
        super().close()
        if self._queue is not None:
            self._queue.close()
            self._queue = None

    def fill(self) -> None:
        """Fill the queue of waiting connections, so that a member that connects gets no answer."""
        self.close()
        self._queue = stack = contextlib.ExitStack()
        server = stack.enter_context(socket.socket())
        server.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        server.bind(("127.0.0.1", self.port))
        server.listen(0)
        for _ in range(100):
            client = stack.enter_context(socket.socket())
            client.settimeout(0.2)
            try:
                client.connect(server.getsockname())
            except TimeoutError:
                return
        raise AssertionError("a queue of no length takes 100")

    def reset(self, dialled_by: int | None = None) -> int:
        """Reset the connections that one member opened, or all connections. Return their number."""
        chosen = [x for x in self.splices if dialled_by is None or self._dialled_by.get(x) == dialled_by]
        for splice in chosen:
            for writer in (splice.downstream, splice.upstream):
                sock = writer.get_extra_info("socket")
                with contextlib.suppress(OSError):
                    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET)
            splice.abort()
        return len(chosen)

    def carries(self) -> Collection[int | None]:
        """Return the members that have opened connections."""
        return {self._dialled_by.get(splice) for splice in self.splices}

    async def hold(self, splice: Splice, data: bytes, *, is_outward: bool) -> None:
        if is_outward and splice not in self._dialled_by:
            begin = self._begins.get(splice, b"")
            if len(begin) < SNIFFED_BYTES_MAX:
                self._begins[splice] = begin = begin + data
                known = [i for text, i in self._dialling.items() if text in begin]
                if known:
                    self._dialled_by[splice] = known[0]
        if delay_s := self.delay_s():
            await asyncio.sleep(delay_s)


def bad_weather(source: random.Random) -> Callable[[], float]:
    """Return delays like those of a long line that loses packets: TCP sends lost packets again after 0.2
    s."""
    return lambda: source.uniform(0.0, 0.02) + (0.2 if source.random() < 0.03 else 0.0)
