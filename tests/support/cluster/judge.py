"""Judges what clients of real processes were told.

No acknowledged write may be lost, each answer must fit the order of the revisions, the history must be
linearizable, and all members must be equal.
"""

import time
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

from kvstore.checking.history import History, Operation, Range, RangeResult, written_values
from kvstore.checking.history_file import save_history
from kvstore.checking.history_timeline import draw
from kvstore.checking.linearizability import check_linearizable
from kvstore.checking.revision_checker import Undecided, check_revisions, missing_revisions
from kvstore.checking.verdict import check_history
from kvstore.pb import rpc_pb2
from quorumlog_cli.history.rpc import ALL, Rpc, read_past_changes
from tests.support.cluster.cluster import HANG_S, LocalCluster, Member, patiently, wait_until
from tests.support.cluster.operations import perform

VIOLATIONS_SHOWN = 3
LAST_READ_S_MAX = 10.0


class Judge:
    """Judges a run part by part. Each part begins with the state at the end of the part before. So a run may
    take hours, and still reports a violation soon after it happens."""

    def __init__(self, cluster: LocalCluster, history: History | None = None) -> None:
        self._cluster = cluster
        self.evidence = cluster.directory / "history.jsonl"
        """Where a wrong history is kept."""
        self.history = history or History()
        """Of the present part. Clients add their calls to it."""
        self.acknowledged = 0
        """The number of writes acknowledged without any error, in the parts that were checked."""
        self.unknown = 0
        """The number of calls whose outcome is unknown."""
        self.undecided = 0
        """The number of parts in which the search for an order reached its limit."""
        self._pending: list[Operation] = []
        """The writes of the part before that may still take effect, such as one that TCP retransmits."""

    @property
    def revision(self) -> int:
        """At the beginning of this part."""
        return self.history.first_revision

    def figures(self) -> dict[str, int]:
        return {
            "writes_acknowledged": self.acknowledged,
            "calls_of_unknown_outcome": self.unknown,
            "parts_without_an_order_found": self.undecided,
            "violations": 0,
        }

    async def check(self, voters: Sequence[int] | None = None, learners: Sequence[int] = ()) -> None:
        """Check that the answers of this part and the present data follow from the data before it, and begin
        the next part. All members must run. Raises AssertionError."""
        cluster, history = self._cluster, self.history
        voters = range(len(cluster.members)) if voters is None else voters
        async with Rpc(cluster.members[voters[0]].endpoint) as rpc:
            last = await _read_all(rpc, len(history.operations))
            history.operations.append(last)
            missing = missing_revisions(history.operations, first_revision=history.first_revision)
            records = await patiently(lambda: read_past_changes(rpc, missing), "the past is told")
        self.unknown += history.count("info")
        history.operations[:0], self._pending = self._pending, _pending(history.operations, records)
        violations = check_revisions(
            history.operations,
            first_revision=history.first_revision,
            initial=history.initial,
            records=records,
        )
        try:
            violations += check_linearizable(history.operations, initial=history.initial)
        except Undecided:
            self.undecided += 1
        if violations:
            keep(history, self.evidence)
            shown = "\n".join(map(str, violations[:VIOLATIONS_SHOWN]))
            raise AssertionError(f"the history is wrong; kept as {self.evidence}\n{shown}")
        await verify_equal_members(cluster, last.revision, voters)
        for index in learners:
            await _verify_learner(cluster, index, voters[0], last.revision)
        self.acknowledged += sum(one.is_applied_write and not one.error for one in history.operations)
        assert isinstance(last.result, RangeResult)
        self.history = History(first_revision=last.revision, initial={kv.key: kv for kv in last.result.kvs})


def _pending(
    operations: Sequence[Operation], records: Mapping[int, Mapping[bytes, bytes | None]]
) -> list[Operation]:
    """Return the writes of unknown outcome whose values were not stored, with ids that no other call has."""
    stored = {value for changes in records.values() for value in changes.values()}
    unknown = (one for one in operations if one.outcome == "info" and not isinstance(one.request, Range))
    pending = (one for one in unknown if not written_values([one.request]) & stored)
    return [replace(one, id=-number, process=-number) for number, one in enumerate(pending, start=2)]


async def verify(cluster: LocalCluster, history: History) -> None:
    """Check a history that began with an empty store. All members must run. Raises AssertionError."""
    judge = Judge(cluster, history)
    await judge.check()
    assert not judge.undecided, "no order was found, nor shown to be impossible"


def keep(history: History, path: Path) -> None:
    """Save a wrong history for `quorumlog check-history`, with a drawing beside it."""
    save_history(history, path)
    path.with_suffix(".html").write_text(draw(check_history(history), path.name), encoding="utf-8")


async def verify_equal_members(
    cluster: LocalCluster,
    revision: int,
    among: Sequence[int] | None = None,
    *,
    timeout_s: float = HANG_S,
) -> int:
    """Wait until each member has reached `revision` by itself, and return their common hash there."""
    hashes = {}
    for index in range(len(cluster.members)) if among is None else among:
        member = cluster.members[index]
        async with Rpc(member.endpoint, timeout_s=timeout_s) as rpc:
            await _wait_reached(rpc, member, revision, timeout_s)
            hashes[member.name] = (await patiently(partial(rpc.hash_kv, revision), "a hash")).hash
    assert len(set(hashes.values())) == 1, f"members differ at revision {revision}: {hashes}"
    return next(iter(hashes.values()))


async def _wait_reached(rpc: Rpc, member: Member, revision: int, timeout_s: float) -> None:
    request = rpc_pb2.RangeRequest(key=b"health", serializable=True)

    async def has_reached() -> bool:
        reply = await patiently(partial(rpc.range, request), f"{member.name} answers")
        return reply.header.revision >= revision

    await wait_until(has_reached, f"{member.name} has reached revision {revision}", timeout_s)


async def _verify_learner(cluster: LocalCluster, learner: int, voter: int, revision: int) -> None:
    """Check that a learner reads the same data as a voter. It offers clients no hashes: as in etcd, it serves
    only its status and serializable reads."""
    copies = []
    for index in (voter, learner):
        member = cluster.members[index]
        async with Rpc(member.endpoint) as rpc:
            await _wait_reached(rpc, member, revision, HANG_S)
            read = partial(rpc.read_all, revision=revision, serializable=True)
            copies.append((await patiently(read, "a serializable read")).kvs)
    names = [cluster.members[index].name for index in (voter, learner)]
    assert copies[0] == copies[1], f"{names} read different things at revision {revision}"


async def _read_all(rpc: Rpc, number: int) -> Operation:
    """Make the last call of a part: a linearizable read of everything."""
    last = Operation(number, -1, "last", Range(ALL, ALL), 0)

    async def read() -> bool:
        last.call_ns, last.return_ns = time.monotonic_ns(), None
        await perform(rpc, last, LAST_READ_S_MAX)
        return last.outcome == "ok"

    await wait_until(read, "a read of everything")
    return last
