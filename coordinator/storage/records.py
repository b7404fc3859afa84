"""The stored form of transactions: plain keys with JSON values, which `etcdctl get --prefix` shows.

    quorumlog/tx/format                          the version of this format, and the id of the cluster
    quorumlog/tx/executor                        who calls participants: the roll of the executors
    quorumlog/tx/executor/NUMBER                 a sign of life of each, and the participants as it sees them
    quorumlog/tx/clock                           the coordinator's time, renewed while there is work
    quorumlog/tx/clock-unix                      the Unix time of that renewal
    quorumlog/tx/alerts                          why transactions need somebody, and who was told
    quorumlog/tx/g/GID/state                     the state of a transaction, and the beginning of its timeline
    quorumlog/tx/g/GID/request                   the request of its initiator. It never changes
    quorumlog/tx/g/GID/branch/ID                 a branch that was registered later (TCC, XA)
    quorumlog/tx/g/GID/result/ID                 the answer of a branch, if later payloads refer to it
    quorumlog/tx/g/GID/attempt/NUMBER            the rest of its timeline
    quorumlog/tx/g/GID/call/NUMBER               long and unfinished: changes of its calls
    quorumlog/tx/g/GID/head                      the same: what else `state` has of other transactions
    quorumlog/tx/status/STATUS/AGE/GID           when it is due; if it is finished, when that was
    quorumlog/tx/late/AGE/GID                    finished, but a call is still under way: when that is due
    quorumlog/tx/model/MODEL/AGE/GID
    quorumlog/tx/models                          the epoch in which the index of models is complete
    quorumlog/tx/tag/TAG/AGE/GID
    quorumlog/tx/attention/AGE/GID
    quorumlog/tx/forget/TIME/GID                 removed: when its outcome is forgotten as well
    quorumlog/tx/topic/NAME                      the subscribers of a topic

Each step rewrites `state`. The indexes are a function of it, and the same write updates those that have
changed. AGE is smaller for newer transactions. A reader must treat an index as a hint, because the state
may have changed since: read it before acting.

Every member writes every key, so a transaction has few. A saga of two quick steps makes seven changes.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from functools import cache, lru_cache
from hashlib import sha256
from operator import attrgetter
from typing import Any, Final, NamedTuple
from urllib.parse import quote, unquote

import orjson

from coordinator.storage.call_log import CallLog, replay
from coordinator.storage.kv import KV, Item, Write, prefix_end
from coordinator.transaction import (
    DEFAULT_OPTIONS,
    TWO_PHASE,
    Attempt,
    Branch,
    Call,
    CallKey,
    CallStatus,
    Options,
    Result,
    Status,
    Transaction,
)

VERSION: Final = 4
WHOLE: Final = 1
"""The version of a state that has everything, and that all releases understand."""
WITH_LOG: Final = 2
"""The version of a long transaction, whose calls are stored as a log."""
WITH_NEW_CALLS: Final = 3
"""The version of an XA transaction, of a saga with calls that follow it, and of calls that have a
check-back or go to another URL; with or without a log. An executor that does not know them leaves the
transaction to the next one."""
OF_WORKFLOWS: Final = 4
"""The version of a workflow (`coordinator.storage.workflows`), also when it has ended: an executor that does
not know them would remove its result too early."""

WORKFLOW: Final = "workflow"
"""The name under which the result of a whole workflow is stored, beside those of branches."""

PREFIX: Final = "quorumlog/tx/"
FORMAT: Final = PREFIX + "format"
REGISTRY: Final = PREFIX + "executor"
CLOCK: Final = PREFIX + "clock"
CLOCK_UNIX: Final = PREFIX + "clock-unix"
HEARTBEAT: Final = REGISTRY + "/"
PARTICIPANTS: Final = PREFIX + "participants"
"""Only executors of earlier versions write it."""
ALERTS: Final = PREFIX + "alerts"
STATUS: Final = PREFIX + "status/"
MODEL: Final = PREFIX + "model/"
MODELS: Final = PREFIX + "models"
TAG: Final = PREFIX + "tag/"
ATTENTION: Final = PREFIX + "attention/"
LATE: Final = PREFIX + "late/"
FORGET: Final = PREFIX + "forget/"
TOPIC: Final = PREFIX + "topic/"

ATTEMPTS_IN_STATE: Final = 8
"""Most transactions need no more, and therefore no further keys for their timeline."""
ATTEMPTS_KEPT_FIRST: Final = 20
ATTEMPTS_KEPT_LAST: Final = 100
STEPS_IN_STATE: Final = 64
"""A transaction with more steps is long. While it is unfinished, its calls are stored as a log."""
DIGEST_CHARACTERS: Final = 16
"""Enough that nobody reuses an id with other content by accident and is not told."""

_OWNER: Final = re.compile(rb'\{"owner":([0-9]{1,14}),')
_OWNER_BYTES_MAX: Final = 24
_number: Final = attrgetter("number")
_MS_DIGITS: Final = 13
NEWEST_MS: Final = 10**_MS_DIGITS - 1


class UnknownVersion(Exception):
    """A newer version of this program wrote the record."""


# --- keys ---------------------------------------------------------------------------------------------------


@lru_cache(maxsize=16_384)
def escape(text: str) -> str:
    """Escape `text` so that it can be one part of a key."""
    return text if text.isascii() and text.isalnum() else quote(text, safe=" !$&'()*+,:;=@[]{}<>|^")


GROUP: Final = PREFIX + "g/"
STATE_END: Final = "/state"


def group(gid: str) -> str:
    """Return the common prefix of all keys of a transaction."""
    return f"{GROUP}{escape(gid)}/"


def state_key(gid: str) -> str:
    return f"{GROUP}{escape(gid)}{STATE_END}"


def gid_of_state(key: str) -> str:
    """Return the transaction id in the key of its state."""
    return unescape(key[len(GROUP) : -len(STATE_END)])


def request_key(gid: str) -> str:
    return group(gid) + "request"


def heartbeat_key(executor: int) -> str:
    return f"{HEARTBEAT}{executor}"


def topic_key(name: str) -> str:
    return TOPIC + escape(name)


def attempt_key(gid: str, number: int) -> str:
    return f"{group(gid)}attempt/{number:08}"


def unescape(part: str) -> str:
    return unquote(part) if "%" in part else part


def timed(prefix: str, time_ms: int, gid: str) -> str:
    """Return a key of an index that begins with the earliest time."""
    return f"{prefix}{time_ms:0{_MS_DIGITS}}/{escape(gid)}"


def age(created_unix_ms: int) -> str:
    """Format a time for an index that begins with the newest."""
    return str(NEWEST_MS - created_unix_ms).zfill(_MS_DIGITS)


def created_unix_ms(position: str) -> int:
    """Return the time at the beginning of a place."""
    return NEWEST_MS - int(position.partition("/")[0])


def gid_of(position: str) -> str:
    """Return the transaction id at the end of an index key."""
    return unescape(position.rpartition("/")[2])


def tag_prefix(tag: str) -> str:
    return f"{TAG}{escape(tag)}/"


@cache
def status_prefix(status: Status) -> str:
    return f"{STATUS}{status}/"


@lru_cache(maxsize=64)
def model_prefix(model: str) -> str:
    return f"{MODEL}{escape(model)}/"


def position(transaction: Transaction) -> str:
    """Return the end of all index keys of a transaction."""
    return f"{age(transaction.created_unix_ms)}/{escape(transaction.gid)}"


def model_entry(transaction: Transaction) -> str:
    return model_prefix(transaction.model) + position(transaction)


PENDING: Final = (*(status_prefix(status) for status in Status if not status.is_final), LATE)
"""The indexes of all pending work. Their values say when it is due, by the coordinator's clock."""


LISTS: Final = (*(status_prefix(status) for status in Status if status.is_final), MODEL, TAG, FORGET)
"""The indexes that only serve searches and removal. Nodes need not follow them."""


def indexes(transaction: Transaction) -> dict[str, bytes]:
    """Return the index entries of a transaction in its current state."""
    at = position(transaction)
    is_final = transaction.status.is_final
    time = transaction.finished_unix_ms if is_final else transaction.due
    found = {status_prefix(transaction.status) + at: b"%d" % time, model_prefix(transaction.model) + at: b""}
    for tag in transaction.tags:
        found[tag_prefix(tag) + at] = b""
    if is_final and transaction.running():
        found[LATE + at] = b"%d" % transaction.due
    if transaction.attention():
        found[ATTENTION + at] = b""
    return found


# --- values -------------------------------------------------------------------------------------------------


def encode(value: Any) -> bytes:
    try:
        return orjson.dumps(value)
    except orjson.JSONEncodeError:
        # Texts of users may have half a surrogate pair, which JSON can represent but UTF-8 cannot.
        text = json.dumps(value, ensure_ascii=False, separators=(",", ":"), default=asdict)
        return text.encode("utf-8", "surrogatepass")


def decode(value: bytes) -> Any:
    try:
        return orjson.loads(value)
    except orjson.JSONDecodeError:
        return json.loads(value.decode("utf-8", "surrogatepass"))


def _state(transaction: Transaction, timeline: Sequence[Any]) -> dict[str, Any]:
    state: dict[str, Any] = {
        "owner": transaction.owner,
        "v": _version(transaction),
        "model": transaction.model,
        "status": transaction.status,
        "began": transaction.began,
        "created": transaction.created_unix_ms,
        "updated": transaction.updated_unix_ms,
        "due": transaction.due,
        "attempts": transaction.attempts,
        "calls": {"/".join(key): _call_fields(call) for key, call in transaction.calls.items()},
    }
    if not transaction.owner:
        del state["owner"]
    if transaction.finished_unix_ms:
        state["finished"] = transaction.finished_unix_ms
    if transaction.tags:
        state["tags"] = transaction.tags
    if transaction.rollback_reason:
        state["reason"] = transaction.rollback_reason
    if transaction.is_stopped:
        state["stopped"] = True
    if transaction.is_decided:
        state["decided"] = True
    if transaction.last_error:
        state["trouble"] = transaction.last_error
    if transaction.redirects:
        state["moved"] = {str(key): url for key, url in transaction.redirects.items()}
    if options := _option_fields(transaction.options):
        state["options"] = options
    if timeline:
        state["timeline"] = timeline
    return state


def owner_of(state: bytes) -> int:
    """Return the owner of a transaction without decoding the rest: it is the first field, if there is one."""
    return _owner_in(state[:_OWNER_BYTES_MAX])


@lru_cache(maxsize=64)
def _owner_in(beginning: bytes) -> int:
    found = _OWNER.match(beginning)
    return int(found[1]) if found else 0


def _version(transaction: Transaction) -> int:
    if transaction.model == "workflow":
        return OF_WORKFLOWS
    is_over = transaction.status.is_final and not transaction.running()
    return WHOLE if is_over or not _has_new_calls(transaction) else WITH_NEW_CALLS


def _has_new_calls(transaction: Transaction) -> bool:
    for branch in transaction.branches:
        if branch.check_back or "then" in branch.urls:
            return True
    return bool(transaction.redirects) or transaction.model == "xa"


class TransactionOutcome(NamedTuple):
    """The outcome of a transaction, or its current status."""

    status: Status
    rollback_reason: str
    is_decided: bool
    """Whether nothing can change the outcome any more."""
    is_stopped: bool = False
    """Whether an operator ended it as it was."""

    @property
    def has_succeeded(self) -> bool:
        """Whether the initiator has what he asked for, though calls may still follow."""
        return self.is_decided and self.status is not Status.FAILED


def outcome(state: bytes) -> TransactionOutcome:
    fields = decode(state)
    status = Status(fields["status"])
    is_decided = status.is_final or "decided" in fields
    return TransactionOutcome(status, fields.get("reason", ""), is_decided, fields.get("stopped", False))


def _call_fields(call: Call) -> dict[str, Any]:
    fields: dict[str, Any] = {"status": call.status, "attempts": call.attempts, "number": call.number}
    if call.failures:
        fields["failures"] = call.failures
    if call.running_since is not None:
        fields["running"] = call.running_since
        fields["executor"] = call.executor
    if call.retry_at:
        fields["retry"] = call.retry_at
    if call.last_result is not None:
        fields["last"] = call.last_result
    if call.ended_unix_ms:
        fields["ended"] = call.ended_unix_ms
    if call.is_write_ahead:
        fields["ahead"] = True
    return fields


def _call(fields: Mapping[str, Any]) -> Call:
    last = fields.get("last")
    return Call(
        CallStatus(fields["status"]),
        fields["attempts"],
        fields["number"],
        fields.get("failures", 0),
        fields.get("running"),
        tuple(fields.get("executor", ("", 0))),
        fields.get("retry", 0),
        None if last is None else Result(last),
        fields.get("ended", 0),
        fields.get("ahead", False),
    )


def _encode_request(transaction: Transaction) -> bytes:
    request: dict[str, Any] = {"branches": [*map(_branch_fields, transaction.branches)], "listed": True}
    for name in ("query_prepared", "custom_data", "protocol", "digest"):
        if value := getattr(transaction, name):
            request[name] = value
    return encode(request)


def _option_fields(options: Options) -> dict[str, Any]:
    """Return the options that differ from their defaults, all of which are false."""
    if options is DEFAULT_OPTIONS[options.wait_result]:
        return {"wait_result": True} if options.wait_result else {}
    fields = {name: value for name in Options.__dataclass_fields__ if (value := getattr(options, name))}
    if options.orders:
        fields["orders"] = {str(step): earlier for step, earlier in options.orders.items()}
    return fields


def _options(fields: Mapping[str, Any]) -> Options:
    known = {name: value for name, value in fields.items() if name in Options.__dataclass_fields__}
    if "orders" in known:
        known["orders"] = {int(step): tuple(earlier) for step, earlier in known["orders"].items()}
    return Options(**known)


def _branch_fields(branch: Branch) -> dict[str, Any]:
    fields = {"id": branch.branch_id, "urls": dict(branch.urls), "payload": branch.payload}
    return fields | {"check_back": branch.check_back} if branch.check_back else fields


def _branch(fields: Mapping[str, Any]) -> Branch:
    return Branch(fields["id"], fields["urls"], fields["payload"], fields.get("check_back", ""))


def _attempt(fields: Mapping[str, Any]) -> Attempt:
    known = {name: value for name, value in fields.items() if name in Attempt.__dataclass_fields__}
    known["result"] = Result(known["result"])
    return Attempt(**known)


# --- transactions -------------------------------------------------------------------------------------------


@dataclass(slots=True)
class Stored:
    """A transaction, and what the store has of it. Change `transaction`, then write `update`."""

    transaction: Transaction
    revision: int = 0
    """The revision of its state; 0 if it is new. A write that compares it fails if another one came first."""
    indexes: Mapping[str, bytes] = field(default_factory=dict)
    results: frozenset[str] = frozenset()
    """The branches whose results are stored."""
    timeline: Sequence[Any] = ()
    """The part of the timeline that is in the state."""
    was_removed: bool = False
    """Whether it was removed, and only its outcome is left."""
    log: CallLog | None = None
    """The calls, if they are stored as a log."""
    head: Any = None
    """With a log: what the state has of other transactions, but seldom changes."""
    _next: tuple[Mapping[str, bytes], Sequence[Any], CallLog | None, Any] = ({}, (), None, None)
    """Indexes, timeline, log and head after the write of the last `update`."""

    def update(self, attempts: Iterable[Attempt] = (), *, executor: int = 0) -> Write:
        """Return the write that stores the transaction in its current state, unless somebody else has
        changed it.

        `executor`: the revision of the epoch on which the write depends, if it does.
        """
        transaction = self.transaction
        gid = transaction.gid
        key = state_key(gid)
        timeline = [*self.timeline]
        puts: dict[str, bytes] = {}
        deletes = []
        for attempt in sorted(attempts, key=_number):
            if attempt.number <= ATTEMPTS_IN_STATE:
                timeline.append(attempt)
                continue
            puts[attempt_key(gid, attempt.number)] = encode(attempt)
            if (number := attempt.number - ATTEMPTS_KEPT_LAST) > ATTEMPTS_KEPT_FIRST:
                outdated = attempt_key(gid, number)
                if puts.pop(outdated, None) is None:  # else it ended together with this one
                    deletes.append(outdated)
        state = _state(transaction, timeline)
        log, head, deleted_ranges = None, None, []
        # An executor with an earlier version could not read a log. So it exists as briefly as possible.
        is_long = len(transaction.branches) > STEPS_IN_STATE and not transaction.status.is_final
        if is_long and (executor or self.log):
            log, entry, replaces = (self.log or CallLog()).add(state["calls"])
            head = {name: state.pop(name) for name in ("options", "timeline") if name in state}
            state |= {"v": max(state["v"], WITH_LOG), "calls": log.last}
            puts[_call_key(gid, log.last)] = encode(entry)
            if head != self.head:
                puts[_head_key(gid)] = encode(head)
            if replaces:
                deleted_ranges = [(_call_key(gid, 0), _call_key(gid, log.last))]
        elif self.log:
            deleted_ranges = [(_call_key(gid, 0), _call_key(gid, self.log.last + 1))]
            deletes.append(_head_key(gid))
        puts[key] = encode(state)
        if not self.revision:
            puts[request_key(gid)] = _encode_request(transaction)
        before, now = self.indexes, indexes(transaction)
        for index, value in now.items():
            if before.get(index) != value:
                puts[index] = value
        for index in before:
            if index not in now:
                deletes.append(index)
        for branch_id, result in transaction.results.items():
            if branch_id not in self.results:
                puts[result_key(gid, branch_id)] = result.encode()
        self._next = now, timeline, log, head
        return Write(_conditions(key, self.revision, executor), puts, deletes, deleted_ranges)

    def written(self, revision: int) -> None:
        """Call this when the write of the last `update` was carried out."""
        self.revision = revision
        self.indexes, self.timeline, self.log, self.head = self._next
        self.results = frozenset(self.transaction.results)


def _call_key(gid: str, number: int) -> str:
    return f"{group(gid)}call/{number:08}"


def _head_key(gid: str) -> str:
    return group(gid) + "head"


def _branch_key(gid: str, branch_id: str) -> str:
    return f"{group(gid)}branch/{escape(branch_id)}"


def result_key(gid: str, branch_id: str) -> str:
    return f"{group(gid)}result/{escape(branch_id)}"


def _conditions(key: str, revision: int, executor: int) -> dict[str, int]:
    return {key: revision, REGISTRY: executor} if executor else {key: revision}


def branch_put(gid: str, branch: Branch) -> tuple[str, bytes]:
    """Return the key and the value of a branch that is registered later."""
    return _branch_key(gid, branch.branch_id), encode(_branch_fields(branch))


async def read(kv: KV, gid: str) -> Stored | None:
    """Return a transaction as this node has it. If it was removed, only its outcome is left.

    Raises UnknownVersion.
    """
    found = await kv.get(state_key(gid))
    if found is None:
        return None
    state = _decode_state(gid, found)
    is_whole = state["v"] in (WHOLE, OF_WORKFLOWS) and state["model"] not in TWO_PHASE
    if is_whole and "passes_results" not in state.get("options", ()):
        request = await kv.get(request_key(gid))  # never changes
        if request is not None:
            return _stored(gid, found.revision, state, request, ())
    items = await kv.range(group(gid) + "branch/", group(gid) + "state~")
    if not items:
        return None
    *parts, found = items
    state = _decode_state(gid, found)
    request = next((part for part in parts if part.key == request_key(gid)), None)
    return _removed(gid, state) if request is None else _stored(gid, found.revision, state, request, parts)


async def timeline(kv: KV, gid: str) -> list[Attempt]:
    """Return the first and the last attempts of a transaction, as this node has them."""
    found = await kv.get(state_key(gid))
    state = _decode_state(gid, found) if found else {}
    if state and _has_log(state) and (head := await kv.get(_head_key(gid))):
        state |= decode(head.value)
    attempts = [_attempt(fields) for fields in state.get("timeline", ())]
    if state.get("attempts", 0) > ATTEMPTS_IN_STATE:
        prefix = group(gid) + "attempt/"
        attempts += [_attempt(decode(item.value)) for item in await kv.range(prefix, prefix_end(prefix))]
    return sorted(attempts, key=_number)


def _has_log(state: Mapping[str, Any]) -> bool:
    return isinstance(state.get("calls"), int)


def _decode_state(gid: str, found: Item) -> dict[str, Any]:
    state: dict[str, Any] = decode(found.value)
    if state["v"] > VERSION:
        raise UnknownVersion(
            f"transaction {gid} was written by a newer version of quorumlog. Ask a node that has it, or "
            "upgrade this one"
        )
    return state


def _stored(gid: str, revision: int, state: dict[str, Any], asked: Item, parts: Sequence[Item]) -> Stored:
    """`asked` is the item with its request. `parts` are all items of the transaction except its timeline, if
    it may have others."""
    request = decode(asked.value)
    log = head = None
    if _has_log(state):
        entries = (decode(item.value) for item in parts if item.key.startswith(group(gid) + "call/"))
        log = replay(state["calls"], entries)
        (head,) = (decode(item.value) for item in parts if item.key == _head_key(gid))
        state |= {**head, "calls": log.calls}
    prefix, results = group(gid) + "branch/", group(gid) + "result/"
    registered = sorted((item for item in parts if item.key.startswith(prefix)), key=lambda i: i.revision)
    branches = [_branch(fields) for fields in request["branches"]]
    branches += [_branch(decode(item.value)) for item in registered]
    transaction = Transaction(
        gid=gid,
        model=state["model"],
        status=Status(state["status"]),
        began=state["began"],
        created_unix_ms=state["created"],
        options=_options(state["options"]) if "options" in state else DEFAULT_OPTIONS[False],
        branches=branches,
        calls={CallKey(*key.rsplit("/", 1)): _call(fields) for key, fields in state["calls"].items()},
        query_prepared=request.get("query_prepared", ""),
        custom_data=request.get("custom_data", ""),
        protocol=request.get("protocol", ""),
        digest=request.get("digest", ""),
        tags=tuple(state.get("tags", ())),
        rollback_reason=state.get("reason", ""),
        attempts=state["attempts"],
        redirects={CallKey(*key.rsplit("/", 1)): url for key, url in state.get("moved", {}).items()},
        results={gid_of(item.key): item.value.decode() for item in parts if item.key.startswith(results)},
        due=state["due"],
        updated_unix_ms=state["updated"],
        finished_unix_ms=state.get("finished", 0),
        is_stopped=state.get("stopped", False),
        owner=state.get("owner", 0),
        last_error=state.get("trouble", ""),
    )
    known = indexes(transaction)
    if "listed" not in request:  # an earlier version stored it: the next write completes the index of models
        del known[model_entry(transaction)]
    return Stored(
        transaction,
        revision,
        known,
        frozenset(transaction.results),
        state.get("timeline", ()),
        log=log,
        head=head,
    )


def removal(stored: Stored, forget_unix_ms: int, result: str = "") -> Write:
    """Return the write that removes a finished transaction, and keeps only its outcome. `result`: that of a
    workflow, as JSON."""
    transaction = stored.transaction
    gid = transaction.gid
    key = state_key(gid)
    left = {
        "v": WHOLE,
        "model": transaction.model,
        "status": transaction.status,
        "created": transaction.created_unix_ms,
        "finished": transaction.finished_unix_ms,
        "reason": transaction.rollback_reason,
        "digest": transaction.digest,
    }
    if result:
        left["result"] = result
    puts = {key: encode(left), timed(FORGET, forget_unix_ms, gid): b""}
    entries = [*indexes(transaction)]
    parts = _parts(stored)
    if parts is None:
        return Write({key: stored.revision}, puts, entries, [(group(gid), key)])
    return Write({key: stored.revision}, puts, [*entries, *parts])


def _parts(stored: Stored) -> Sequence[str] | None:
    """Return the keys of a transaction beside its state; None if there are many. The store deletes a few keys
    much faster than a range."""
    transaction, gid = stored.transaction, stored.transaction.gid
    parts = [request_key(gid), *(result_key(gid, branch_id) for branch_id in stored.results)]
    if transaction.model == "workflow":
        return None
    if transaction.model in TWO_PHASE:
        parts += [_branch_key(gid, branch.branch_id) for branch in transaction.branches]
    return parts if max(len(parts), transaction.attempts) <= ATTEMPTS_IN_STATE else None


def _removed(gid: str, left: Mapping[str, Any]) -> Stored:
    """Return what `removal` has left: a transaction without branches and timeline."""
    transaction = Transaction(
        gid=gid,
        model=left["model"],
        status=Status(left["status"]),
        began=0,
        created_unix_ms=left["created"],
        updated_unix_ms=left["finished"],
        finished_unix_ms=left["finished"],
        rollback_reason=left["reason"],
        digest=left.get("digest", ""),
        results={WORKFLOW: left["result"]} if "result" in left else {},
    )
    return Stored(transaction, 0, {}, was_removed=True)


def digest(request: Transaction) -> str:
    """Identify the steps of a request as they were given, with topics by name. Even when these have other
    subscribers, or the steps were removed, this shows whether another request has the same content."""
    if not request.branches and request.model != "workflow":
        return ""
    steps = [(branch.branch_id, [*branch.urls.values()], branch.payload) for branch in request.branches]
    return sha256(encode([steps, _order(request)])).hexdigest()[:DIGEST_CHARACTERS]


def _order(request: Transaction) -> str:
    """Return the part of `custom_data` that must not change. That of a message has only the delay, which
    DTM's clients in Go and Node send with the submit."""
    return "" if request.model == "msg" else request.custom_data


async def lists_models(kv: KV) -> bool:
    """Return whether the index of models has all transactions (`coordinator.execution.model_index`)."""
    listed, executor = await kv.get(MODELS), await kv.get(REGISTRY)
    if listed is None or executor is None:
        return False
    return bool(decode(listed.value) == decode(executor.value)["epoch"])


def repeats(request: Transaction, known: Transaction) -> bool:
    """Return whether `request` repeats a known transaction. It may omit the steps."""
    if request.model != known.model:
        return False
    if request.digest and known.digest:
        return request.digest == known.digest
    if not request.branches or not known.branches:
        return True
    return request.branches == known.branches and _order(request) == _order(known)
