"""The virtual clock, network and disk."""

from collections import Counter
from random import Random

import pytest

from raft.core.messages import Heartbeat, Message, Propose
from raft.storage.memory_disk import MemoryDisk
from raft.testing.faults.profile import NetworkFaults
from raft.testing.world.clock import VirtualClock
from raft.testing.world.disk import PowerCut, PowerCutDisk
from raft.testing.world.network import VirtualNetwork
from tests.raft_simulator.counters import new_counts


def test_clock_runs_actions_by_time_then_by_order_of_asking() -> None:
    clock, seen = VirtualClock(), []
    clock.call_later(5, seen.append, "c")
    clock.call_later(1, seen.append, "a")
    clock.call_later(5, seen.append, "d")
    clock.call_later(1, clock.call_later, 0, seen.append, "b")
    while clock.step():
        pass
    assert seen == ["a", "b", "c", "d"] and clock.now == 5


def test_clock_does_not_go_back() -> None:
    with pytest.raises(ValueError, match="negative"):
        VirtualClock().call_later(-1, print)


class Wire:
    """A network that keeps everything delivered."""

    def __init__(self, faults: NetworkFaults, seed: int = 0) -> None:
        self.clock = VirtualClock()
        self.got: list[Message] = []
        self.counts: Counter[str] = new_counts()
        self.network = VirtualNetwork(self.clock, Random(seed), faults, self.got.append, self.counts)

    def send(self, count: int, source: int = 1, target: int = 2) -> None:
        for number in range(count):
            self.network.send(Heartbeat(sender=source, to=target, term=1, commit_index=number))

    def finish(self) -> list[int]:
        while self.clock.step():
            pass
        return [m.commit_index for m in self.got if isinstance(m, Heartbeat)]


def test_a_link_in_order_keeps_the_order() -> None:
    wire = Wire(NetworkFaults(slow=0.5, slow_max=5000, in_order=True))
    wire.send(200)
    assert wire.finish() == list(range(200))


def test_a_link_out_of_order_loses_nothing() -> None:
    wire = Wire(NetworkFaults(slow=0.5, slow_max=5000, in_order=False))
    wire.send(200)
    got = wire.finish()
    assert sorted(got) == list(range(200)) != got
    assert wire.counts["messages_reordered"]


def test_a_link_drops_and_repeats_messages() -> None:
    wire = Wire(NetworkFaults(drop=0.3, duplicate=0.3))
    wire.send(500)
    got = Counter(wire.finish())
    assert 250 < len(got) < 450 and max(got.values()) == 2
    assert len(got) == 500 - wire.counts["messages_dropped"]
    assert got.total() == len(got) + wire.counts["messages_duplicated"]


def test_a_forwarded_proposal_is_repeated_like_everything() -> None:
    wire = Wire(NetworkFaults(duplicate=1.0))
    wire.network.send(Propose(sender=1, to=2, term=1, request_id=1, run_id=1, payloads=(b"x",)))
    wire.finish()
    assert len(wire.got) == 2


def test_a_cut_is_one_way() -> None:
    wire = Wire(NetworkFaults())
    wire.network.cut([(1, 2)])
    wire.send(3, 1, 2)
    wire.send(3, 2, 1)
    assert wire.finish() == [0, 1, 2] and {m.to for m in wire.got} == {1}
    wire.network.heal()
    wire.send(1, 1, 2)
    assert wire.finish() == [0, 1, 2, 0]


@pytest.mark.parametrize(("cut_in_flight", "arrive"), [(True, 0), (False, 3)])
def test_a_cut_may_lose_messages_on_their_way(cut_in_flight: bool, arrive: int) -> None:
    wire = Wire(NetworkFaults(cut_in_flight=cut_in_flight))
    wire.send(3)
    wire.network.cut([(1, 2)])
    assert len(wire.finish()) == arrive


def test_the_power_fails_at_the_armed_operation_and_stays_off() -> None:
    disk = PowerCutDisk(MemoryDisk())
    file = disk.open("/a", create=True)
    disk.arm(1)
    file.write_at(b"x", 0)
    assert disk.unsynced_bytes == 1
    for _ in range(2):
        with pytest.raises(PowerCut):
            file.sync_data()
    with pytest.raises(PowerCut):
        disk.rename("/a", "/b")
    disk.disarm()
    file.sync_data()
    assert file.read_at(9, 0) == b"x"


def test_code_cannot_catch_a_power_cut_as_an_exception() -> None:
    assert not issubclass(PowerCut, Exception)


def cut_off(garble: float, seed: int, written: bytes = b"x" * 512) -> tuple[bytes, int]:
    """Return the content of a disk after the power failed in a write over `written`, and the number of
    garbled pieces."""
    disk = MemoryDisk()
    file = disk.open("/a", create=True)
    file.write_at(written, 0)
    file.sync_data()
    disk.sync_directory("/")
    file.write_at(b"x" * 512, 0)
    file.write_at(b"y" * 512, 512)
    disk.crash(Random(seed), garble)
    return disk.content("/a"), disk.garbled


def test_the_power_may_garble_what_was_being_written() -> None:
    contents = [cut_off(1.0, seed) for seed in range(40)]
    ends = {content[512:] for content, _ in contents}
    assert all(len(end) in (0, 512) and end != b"y" * 512 for end in ends) and len(ends) > 3
    assert sum(garbled for _, garbled in contents) == sum(len(content) > 512 for content, _ in contents)
    assert {cut_off(0.0, seed)[0][512:] for seed in range(40)} == {b"", b"y" * 512}


def test_a_write_that_changes_nothing_is_never_garbled() -> None:
    assert {cut_off(1.0, seed)[0][:512] for seed in range(40)} == {b"x" * 512}
