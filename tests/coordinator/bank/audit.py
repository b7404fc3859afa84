"""The rules that must hold when all transactions are finished, whatever has failed before."""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from math import inf
from typing import Any, NamedTuple

from coordinator.execution.membership import ExecutorRegistry
from coordinator.storage.encoding import decode
from coordinator.storage.keys import REGISTRY, attempt_key, gid_of
from coordinator.storage.kv import Item, Write
from coordinator.storage.records import ATTEMPTS_KEPT_FIRST, ATTEMPTS_KEPT_LAST
from tests.coordinator.bank.ledger import Effect
from tests.support.coordinator.unpacked import unpacked

EFFECTS = {
    ("saga", "succeed"): [{"action"}, {"then"}],
    ("saga", "failed"): [set(), {"action", "compensate"}],
    ("tcc", "succeed"): [{"try", "confirm"}],
    ("tcc", "failed"): [set(), {"try", "cancel"}],
    ("msg", "succeed"): [{"action"}],
    ("msg", "failed"): [set()],
    ("xa", "succeed"): [{"action"}],
    ("xa", "failed"): [set()],
    ("workflow", "succeed"): [{"action"}],
    ("workflow", "failed"): [set(), {"action", "compensate"}],
}
"""The allowed effects for each move of each branch, by the type and the result of the transaction."""

ENDS = ("confirm", "cancel", "commit", "rollback")


class Entry(NamedTuple):
    """An attempt as shown by the timeline."""

    number: int
    branch_id: str
    """Empty for an operator's action."""
    op: str


class Sent(NamedTuple):
    """A request to a participant. `attempt` counts the attempts of this call, not of the whole
    transaction."""

    gid: str
    epoch: int
    branch_id: str
    op: str
    attempt: int


@dataclass
class Report:
    """The coordinator's report about a transaction."""

    type: str
    status: str
    attempts: int
    calls: Mapping[tuple[str, str], int]
    """The number of attempts of each call, by branch and operation."""
    timeline: Sequence[Entry]


@dataclass
class Order:
    """The request of an initiator, and the answer."""

    moves: Mapping[str, int]
    """The number of moves by branch."""
    promised: str = ""
    """The status that the transaction must reach, or empty if the initiator does not know it."""


def check(
    orders: Mapping[str, Order], outcomes: Mapping[str, Report], effects: Counter[Effect]
) -> Iterator[str]:
    """Yield all errors. All arguments are by the ids of transactions."""
    done = _by_move(effects)
    for (gid, branch_id, op, move), times in effects.items():
        if times > 1:
            yield f"{gid}: {branch_id}/{op}, move {move}, was done {times} times"
    for gid, order in orders.items():
        outcome = outcomes.get(gid)
        if outcome is None:
            if order.promised or gid in done:
                yield f"{gid}: the coordinator has lost it"
            continue
        if order.promised not in ("", outcome.status):
            yield f"{gid}: {outcome.status}, but its initiator was told {order.promised}"
        allowed = EFFECTS.get((outcome.type, outcome.status))
        if allowed is None:
            yield f"{gid}: is stuck, {outcome.status}"
            continue
        for branch_id, moves in order.moves.items():
            for move in range(moves):
                ops = done[gid][branch_id, move]
                if ops not in allowed:
                    yield f"{gid}: {outcome.status}, but branch {branch_id}, move {move} has {sorted(ops)}"
        if outcome.type != "workflow":  # whose timeline has a worker's steps, not the coordinator's attempts
            yield from (f"{gid}: {problem}" for problem in check_timeline(outcome))


def check_nothing_stands(failed: Mapping[str, str], effects: Iterable[Effect]) -> Iterator[str]:
    """Check transactions whose `may_be_committed` is false. `failed` has their types by their ids."""
    done = _by_move(effects)
    for gid, kind in failed.items():
        for (branch_id, move), ops in done[gid].items():
            if ops not in EFFECTS[kind, "failed"]:
                yield f"{gid}: may_be_committed is false, but move {move} of {branch_id} has {sorted(ops)}"


def _by_move(effects: Iterable[Effect]) -> dict[str, dict[tuple[str, int], set[str]]]:
    """Return the operations that had an effect: by transaction, and then by branch and move."""
    done: dict[str, dict[tuple[str, int], set[str]]] = defaultdict(lambda: defaultdict(set))
    for gid, branch_id, op, move in effects:
        done[gid][branch_id, move].add("action" if op == "msg" else op)
    return done


def check_timeline(outcome: Report) -> Iterator[str]:
    """Compare the timeline with the calls of the transaction."""
    last = outcome.attempts
    numbers = [entry.number for entry in outcome.timeline]
    kept = [n for n in range(1, last + 1) if n <= ATTEMPTS_KEPT_FIRST or n > last - ATTEMPTS_KEPT_LAST]
    # A withdrawn write-ahead intent leaves a gap if an operator intervened after it.
    intervened = max((entry.number for entry in outcome.timeline if not entry.branch_id), default=0)
    missing = [number for number in kept if number not in numbers and number > intervened]
    if missing or numbers != sorted({*numbers} & {*kept}):
        yield f"of {last} attempts the timeline has {numbers}"
    elif len(kept) == last:
        counted = Counter((entry.branch_id, entry.op) for entry in outcome.timeline if entry.branch_id)
        if counted != Counter(outcome.calls):
            yield f"the timeline has {dict(counted)}, but there were {dict(outcome.calls)}"


def check_calls(calls: Iterable[Sent]) -> Iterator[str]:
    """Check the requests to participants: no attempt occurs twice, and a TCC or XA transaction never
    gets both kinds of end."""
    seen: set[Sent] = set()
    ends: dict[str, str] = {}
    for sent in calls:
        if sent in seen:
            yield f"{sent.gid}: attempt {sent.attempt} of {sent.branch_id}/{sent.op} was sent twice"
        seen.add(sent)
        if sent.op in ENDS and ends.setdefault(sent.gid, sent.op) != sent.op:
            yield f"{sent.gid}: one branch was told to {ends[sent.gid]}, and one to {sent.op}"


def check_order(calls: Iterable[Sent]) -> Iterator[str]:
    """Check the order of the calls: no action follows a compensation.

    Late requests of an earlier executor count as sent during its time.
    """
    undone: dict[str, str] = {}
    for sent in sorted(calls, key=lambda sent: sent.epoch):
        if sent.op in ("compensate", "cancel"):
            undone[sent.gid] = f"{sent.branch_id}/{sent.op}"
        elif sent.gid in undone:
            yield f"{sent.gid}: {sent.branch_id}/{sent.op} was sent after {undone[sent.gid]}"


def check_steps(
    calls: Iterable[Sent], done_at: Mapping[tuple[str, str], int], gids: Collection[str]
) -> Iterator[str]:
    """Check transactions with sequential steps: none starts before the last one is done.

    `done_at`: by transaction and branch, the number of calls sent before its action was known to be done.
    """
    for number, (gid, epoch, branch_id, op, _) in enumerate(calls):
        earlier = f"{int(branch_id) - 1:02}"
        if gid in gids and op == "action" and earlier != "00" and done_at.get((gid, earlier), inf) > number:
            yield f"{gid}: {branch_id}/action was sent in epoch {epoch} before {earlier}/action was done"


def check_writes(writes: Iterable[Write], unheard: Collection[str], sent: Collection[Sent]) -> Iterator[str]:
    """Check all writes in order: only registered executors begin calls, and they forget no outcome.

    `unheard`: the keys of writes whose writer got no answer. It may have started a call without knowing
    this. `sent`: all requests to participants. Calls that were recorded when a transaction was created
    may be recorded again, but only if they were not sent.
    """
    registry = ExecutorRegistry()
    begun: dict[tuple[str, int], tuple[int, int, str]] = {}
    """The epoch, the executor and the call of each attempt, by transaction and attempt number."""
    intents: dict[str, dict[str, Any]] = {}
    """The recorded calls of each transaction that nobody has changed yet."""
    told: set[tuple[str, int]] = set()
    """The entries of the timelines so far."""
    for write in (Write(each.conditions, unpacked(each.puts, each.deletes)) for each in writes):
        if REGISTRY in write.puts:
            last, registry = registry.epoch, ExecutorRegistry.read(Item(REGISTRY, write.puts[REGISTRY], 0))
            if registry.epoch <= last:
                yield f"epoch {registry.epoch} came after {last}"
        for key in write.puts:
            if not key.endswith("/state"):
                continue
            gid = gid_of(key.removesuffix("/state"))
            state = decode(write.puts[key])
            owner = state.get("owner", 0)
            ended = {n: entry for n, entry in _timeline(gid, state, write) if (gid, n) not in told}
            told.update((gid, number) for number in ended)
            for name, call in intents.pop(gid, {}).items():
                now, number = state["calls"].get(name, {}), call["number"]
                is_same = all(now.get(field) == call.get(field) for field in ("running", "executor"))
                if is_same or number in ended:
                    continue
                epoch, executor, _ = begun.pop((gid, number), (0, 0, ""))
                if executor != owner and Sent(gid, epoch, *name.split("/"), 1) in sent:
                    yield f"{gid} {number}: intent stored again by {owner}, though {executor} had sent it"
            if write.conditions.get(key) == 0:
                intents[gid] = state["calls"]
            for number, entry in ended.items():
                if not entry["branch_id"]:
                    continue
                epoch, executor, _ = begun.get((gid, number), (0, 0, ""))
                if entry["epoch"] != epoch:
                    yield f"{gid} {number}: begun in epoch {epoch}, and the timeline says {entry['epoch']}"
                made = gid, epoch, entry["branch_id"], entry["op"]
                is_known = executor == owner and key not in unheard
                if entry["result"] == "lost" and is_known and any(call[:4] == made for call in sent):
                    yield f"{gid} {number}: the executor has forgotten what came of it"
            for number in [n for one, n in begun if one == gid and n > state["attempts"]]:
                del begun[gid, number]  # a write-ahead intent that was withdrawn
            for name, call in state["calls"].items():
                if "running" not in call:
                    continue
                number, epoch = call["number"], call["executor"][1]
                # The number of a withdrawn write-ahead intent is used again.
                if begun.get((gid, number), ("", 0, ""))[::2] == (epoch, name):
                    continue
                begun[gid, number] = epoch, owner, name
                if owner not in registry.executors or not owner <= epoch <= registry.epoch:
                    yield f"{gid} {number}: {owner} has begun it in epoch {epoch}, which it may not"


def _timeline(gid: str, state: Mapping[str, Any], write: Write) -> Iterator[tuple[int, Mapping[str, Any]]]:
    """Return a write's part of a timeline: its beginning, or new entries after it."""
    for entry in state.get("timeline", ()):
        yield entry["number"], entry
    prefix = attempt_key(gid, 0)[:-8]
    for key, value in write.puts.items():
        if key.startswith(prefix):
            yield int(key.removeprefix(prefix)), decode(value)
