"""No command takes a member down by what it touches."""

import sys
from collections import deque
from contextlib import suppress
from dataclasses import replace

import orjson
import pytest

import raft
from raft.common.origin import ROLLBACK_LEVEL
from raft.replicas.comparison import Comparison
from raft.replicas.outcomes import Outcomes
from raft.replicas.votes import Vote
from raft.row_machine import encoding, replica
from raft.row_machine.footprint import FOOTPRINT_BYTES_MAX, ROW_FOOTPRINT_BYTES, footprint
from tests.raft.row_machine.machines import ledger, run
from tests.raft.runtime.virtual_cluster import VirtualJobs
from tests.support.raft.cluster import until

LIMIT = 100_000
ROWS = 2000


@pytest.fixture
def small_limit(monkeypatch):
    monkeypatch.setattr(replica, "FOOTPRINT_BYTES_MAX", LIMIT)


def test_the_limit_never_changes_and_admits_what_the_manual_says():
    assert (FOOTPRINT_BYTES_MAX, ROW_FOOTPRINT_BYTES) == (192 << 20, 200)
    assert footprint(b'{"a":[1,2]}') == 2 * 11 + 3 * 32
    small = orjson.dumps({f"field{number}": "x" * 7 for number in range(10)}).ljust(200)
    assert 200_000 * (ROW_FOOTPRINT_BYTES + 64 + footprint(small)) < FOOTPRINT_BYTES_MAX
    assert footprint(encoding.encode_row([deque(), deque()])[0]) > 2 * sys.getsizeof(deque())


def create(rows, reached):
    for number in range(ROWS):
        rows[str(number)] = row = {}
        row["text"] = "x" * 2000
        reached.append(number)


def forgive(rows, _):
    for number in range(ROWS):
        with suppress(Exception):
            rows[f"account/{number:07}"]["balance"] += 1


def translate(rows, _):
    try:
        rows.clear()
    except raft.Refused:
        raise KeyError from None


def grow_later(rows, _):
    for row in [rows[f"account/{number:07}"] for number in range(20)]:
        row["text"] = "x" * 10_000


@pytest.mark.parametrize(
    "work",
    [
        lambda rows, reached: [reached.append(key) for key, _ in rows.scan()],
        lambda rows, reached: [reached.append(str(number) in rows) for number in range(ROWS)],
        lambda rows, _: list(rows),
        *(create, forgive, translate, grow_later),
    ],
)
def test_a_command_past_the_limit_is_stopped_and_refused(small_limit, work):
    reached = []
    machine = raft.RowMachine(lambda rows, command: ledger(rows, command) if command else work(rows, reached))
    run(machine, *(["open", first, first + 100] for first in range(0, ROWS, 100)))
    digest = machine.digest()
    [error] = run(machine, [])
    assert type(error) is raft.Refused and "work in pages" in str(error)
    assert machine.digest() == digest and len(reached) < (100 if work is create else 500)


@pytest.mark.parametrize("error", [MemoryError(), orjson.JSONDecodeError("not enough memory", "", 0)])
@pytest.mark.parametrize("reaction", [lambda _: "caught", lambda error: error, lambda _: raft.Refused()])
def test_a_lack_of_memory_is_never_an_outcome(monkeypatch, error, reaction):
    def apply(rows, command):
        try:
            return ledger(rows, command)
        except Exception as caught:
            return reaction(caught)

    def fail(_):
        raise error

    machine = raft.RowMachine(apply)
    run(machine, ["open", 0, 1])
    monkeypatch.setattr(encoding.orjson, "loads", fail)
    with pytest.raises(MemoryError):
        run(machine, ["close", 0])


def test_a_command_that_an_older_release_has_accepted_is_replayed_without_the_limit(small_limit):
    machine = raft.RowMachine(ledger)
    machine._replica.vote = Vote(Outcomes(2, failures=[2]), 2)
    accepted, refused, new = run(machine, *[["open", 0, ROWS]] * 3)
    assert accepted is None and "work in pages" in str(refused) and "work in pages" in str(new)


def test_the_limit_begins_when_every_member_knows_it_and_the_log_replays_as_before(
    tmp_path, monkeypatch, small_limit
):
    older, report = {1, 2, 3}, Comparison._report

    def reported(self, *arguments):
        made = report(self, *arguments)
        return replace(made, switch_level=ROLLBACK_LEVEL) if made.sender in older else made

    def is_switched():
        return all(machine._replica.is_switched for machine in cluster.machines.values())

    async def scenario(cluster):
        older.difference_update({1, 2})
        await cluster.stop(3)
        await cluster.write(1, "open", 0, 1000)
        older.clear()
        await cluster.start(3)
        await until(is_switched, "all have switched")
        assert len(await cluster.read(3)) == 1000
        await cluster.stop(2)
        await cluster.start(2)
        assert is_switched()
        with pytest.raises(raft.Refused, match="work in pages"):
            await cluster.write(2, "open", 1000, 2000)

    monkeypatch.setattr(Comparison, "_report", reported)
    cluster = VirtualJobs(tmp_path)
    cluster.make_machine = lambda _: raft.RowMachine(ledger)
    cluster.run(scenario)
    offline = raft.RowMachine(ledger)
    raft.replay_log(raft.inspect_directory(str(tmp_path / "n1")), offline)
    assert len(offline.state) == 1000
