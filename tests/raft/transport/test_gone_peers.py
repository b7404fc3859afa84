"""What the end of a stream means: the process is gone, or only the connection (ADR 0013)."""

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from raft.core import messages as m
from raft.core.types import NodeId
from raft.transport import peer_sender
from raft.transport.memory_network import MemoryNetwork
from raft.transport.peer_sender import Backoff, ProbeResult
from tests.raft.transport.cable import Cable
from tests.raft.transport.members import End, GrpcEnd
from tests.support.ports import free_ports
from tests.support.raft.cluster import until

Start = Callable[..., Any]


@pytest.fixture
def ports() -> dict[NodeId, int]:
    return dict(enumerate(free_ports(2), 1))


@pytest.fixture
def start(start: Callable[..., Any], ports: dict[NodeId, int]) -> Start:
    """start(node_id, ...) makes and starts a GrpcEnd."""
    return lambda node_id, **changes: start(node_id, ports, **changes)


async def joined(a: GrpcEnd, b: GrpcEnd) -> None:
    await until(
        lambda: a.transport.connected() == {2} and b.transport.connected() == {1}, "streams, both ways"
    )


@pytest.fixture
def looks(monkeypatch: pytest.MonkeyPatch) -> list[ProbeResult]:
    """The result of each probe."""
    found: list[ProbeResult] = []
    probe = peer_sender.probe

    async def remember(addresses: Any, timeout_s: float) -> ProbeResult:
        found.append(await probe(addresses, timeout_s))
        return found[-1]

    monkeypatch.setattr(peer_sender, "probe", remember)
    return found


async def test_a_process_that_is_gone_is_reported_once_after_its_last_messages(start: Start) -> None:
    a, b = await start(1), await start(2)
    await joined(a, b)
    heard_before: list[int] = []
    a.handler.on_refused = lambda node_id: heard_before.append(len(a.handler.messages))
    last_words = [m.Heartbeat(2, 1, 5, index) for index in range(100)]
    b.transport.send(last_words)
    await until(lambda: b.transport.stats.messages_sent == 100, "they have left")
    await b.transport.stop()
    await until(lambda: heard_before, "nobody listens")
    assert heard_before == [100]
    # It is dialled again as usual, without probes.
    again = await start(2)
    await joined(a, again)
    assert heard_before == [100] and a.transport.stats.refused_after_stream == 1
    assert b.handler.gone == []


async def test_a_peer_that_was_never_connected_is_not_reported(
    start: Start, looks: list[ProbeResult]
) -> None:
    a = await start(1)
    dials = 0
    backoff = a.grpc._senders[2]._backoff
    next_s = backoff.next_s

    def count() -> float:
        nonlocal dials
        dials += 1
        return next_s()

    backoff.next_s = count  # type: ignore[method-assign]
    await until(lambda: dials >= 3, "three dials")
    assert looks == [] and a.handler.gone == []


async def test_a_reset_connection_is_dialled_without_a_pause(
    start: Start, ports: dict[NodeId, int], looks: list[ProbeResult], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A middlebox resets the connection, and the member behind it is alive."""
    b = await start(2)
    async with Cable(ports[2]) as cable:
        # The second reset must follow within that time after the stream has begun.
        a = await start(1, dialled={2: [cable.port]}, options={"reconnect_max_s": 1.0})
        await joined(a, b)
        loop = asyncio.get_running_loop()
        old_s = a.grpc._senders[2]._live_since_s + a.grpc._options.reconnect_max_s
        await until(lambda: loop.time() > old_s, "the stream is no new one")
        pauses: list[Backoff] = []
        next_s = Backoff.next_s

        def remember(backoff: Backoff) -> float:
            pauses.append(backoff)
            return next_s(backoff)

        monkeypatch.setattr(Backoff, "next_s", remember)
        cable.abort()
        await until(lambda: a.transport.stats.connects == 2, "a second stream")
        assert looks == [ProbeResult.CONNECTED] and a.handler.gone == []
        assert a.grpc._senders[2]._backoff not in pauses
        # A stream that ends at once is dialled after a pause, so that this cannot go on for ever.
        cable.abort()
        await until(lambda: a.transport.stats.connects == 3, "a third stream")
        assert a.grpc._senders[2]._backoff in pauses and a.handler.gone == []


async def test_a_peer_that_is_still_heard_is_not_gone(
    start: Start, ports: dict[NodeId, int], looks: list[ProbeResult]
) -> None:
    """Something refuses connections in its place, only to this member."""
    b = await start(2)
    async with Cable(ports[2]) as cable:
        a = await start(1, dialled={2: [cable.port]})
        await joined(a, b)
        cable.close()
        cable.abort()
        await until(lambda: len(looks) >= len(a.grpc._options.probe_pauses_s), "all looks")
        await until(lambda: not a.grpc._senders[2]._probe_delays, "no more looks")
        assert set(looks) == {ProbeResult.REFUSED} and a.handler.gone == []
        assert b.transport.connected() == {1}


async def test_the_end_of_the_other_stream_is_waited_for(
    start: Start, ports: dict[NodeId, int], looks: list[ProbeResult]
) -> None:
    """If two streams end together, one end is noticed first, and the next probe may be far away."""
    b = await start(2)
    async with Cable(ports[2]) as cable:
        a = await start(1, dialled={2: [cable.port]}, options={"probe_pauses_s": (0.0, 1000.0)})
        await joined(a, b)
        cable.close()
        cable.abort()
        await until(lambda: looks and not a.grpc._senders[2]._probe_delays, "the pause before the last look")
        assert a.handler.gone == []
        await b.transport.stop()
        await until(lambda: a.handler.gone == [2], "it is unheard")


@pytest.mark.parametrize(
    ("found", "told"),
    [
        ([ProbeResult.UNKNOWN, ProbeResult.REFUSED], False),
        ([ProbeResult.REFUSED], True),
        # The process is about to end: it accepts one more connection, and refuses the next.
        ([ProbeResult.CONNECTED, ProbeResult.CONNECTED, ProbeResult.REFUSED], True),
        ([ProbeResult.CONNECTED, ProbeResult.UNKNOWN, ProbeResult.REFUSED], False),
        ([ProbeResult.CONNECTED] * 10, False),
    ],
)
async def test_what_follows_from_each_result_of_a_probe(
    found: list[ProbeResult], told: bool, start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    """In reality nobody listens, so each attempt to dial fails."""
    left = found.copy()

    async def say(addresses: Any, timeout_s: float) -> ProbeResult:
        return left.pop(0)

    a, b = await start(1), await start(2)
    await joined(a, b)
    monkeypatch.setattr(peer_sender, "probe", say)
    await b.transport.stop()
    sender = a.grpc._senders[2]
    await until(lambda: len(left) < len(found) and not sender._probe_delays, "it has looked")
    again = await start(2)
    await joined(a, again)
    assert a.handler.gone == ([2] if told else [])


async def test_a_stopped_member_is_reported_on_a_network_in_memory() -> None:
    network = MemoryNetwork()
    ends = [await End(network.transport(node_id)).start() for node_id in (1, 2, 3)]
    network.cut(3, 1)
    await ends[0].transport.stop()
    await until(lambda: ends[1].handler.gone, "the second hears of it")
    assert [end.handler.gone for end in ends] == [[], [1], []]
    for end in ends[1:]:
        await end.transport.stop()
