"""Encodes and decodes the stored records of a transaction. design/coordinator.md lists their JSON fields.

Nodes of two releases share these values during a rolling upgrade, so field names never change. Most are
abbreviations of the attributes in `coordinator.transaction`. The exceptions are:

    trouble    `Transaction.last_error`
    moved      `Transaction.redirects`
    ahead      `Call.is_write_ahead`
    by         `Call.repaired_by`
    branches   in a state record: all branch ids, so that a reader can fetch their keys without a range scan
    listed     in a request record: the transaction was created with an entry in the model index

Each state record carries the lowest format version, `v`, that can represent it. A node does not touch a
transaction whose version is newer than its own. `coordinator.migrations.records` fills in missing fields.
"""

import json
import re
from base64 import b64decode
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict
from functools import lru_cache
from typing import Any, Final

import orjson

from coordinator.clashes import Clash
from coordinator.clocks.clock import Reading
from coordinator.migrations import records as old_records
from coordinator.storage.kv import Item
from coordinator.storage.packing import MAGIC
from coordinator.transaction import (
    DEFAULT_OPTIONS,
    TWO_PHASE,
    Attempt,
    Branch,
    Call,
    CallKey,
    CallStatus,
    Effects,
    Options,
    Result,
    Status,
    Transaction,
    TransactionOutcome,
)
from quorumlog._protocol.payloads import as_text
from quorumlog._protocol.trace_context import TRACEPARENT, read_trace, trace_fields

VERSION: Final = 9
V_PLAIN: Final = 1
"""A state that holds all its calls."""
V_CALL_LOG: Final = 2
"""The state of a long transaction, whose calls are stored as a log (`records.CallLog`)."""
V_NEW_CALLS: Final = 3
"""An unfinished transaction with XA, `then`, or calls with a check-back, a redirect or a conflict. It may
have a call log."""
V_WORKFLOW: Final = 4
"""A workflow (`coordinator.storage.workflows`) that has finished, or has no journal."""
V_JOURNAL: Final = 5
"""An unfinished workflow with a journal (`coordinator.storage.journals`)."""
V_CALLS: Final = 6
"""Read like `V_JOURNAL`, and no longer written."""
V_GRPC: Final = 8
"""An unfinished transaction with a gRPC method or a binary payload. It may have a call log. (7 is the version
of packing.)"""
V_OPERATOR: Final = 9
"""A saga with a compensation for which an operator has answered a barrier's question, until that call is
done. Or a call was done by hand, until its attempt in flight has ended. It may have a call log."""

WORKFLOW: Final = "workflow"
"""The pseudo branch id under which the result of a whole workflow is stored."""

CACHED_VALUES_MAX: Final = 1_024
CACHED_BYTES_MAX: Final = 512
"""The limits of the caches of decoded values. Caching pays off because a node reads a value when it changes
and again for the next request, and many workflows have identical states."""
BRANCH_IDS_MAX: Final = 8
"""An unfinished TCC or XA transaction lists its branch ids in its state only if it has at most this many."""

_OWNER: Final = re.compile(rb'\{"owner":([0-9]{1,14}),')
_OWNER_BYTES_MAX: Final = 24


class UnknownVersion(Exception):
    """A newer version of this program wrote the record."""


def encode(value: Any) -> bytes:
    try:
        return orjson.dumps(value)
    except orjson.JSONEncodeError:
        # Text from users may contain a lone surrogate, which JSON can represent but UTF-8 cannot.
        text = json.dumps(value, ensure_ascii=False, separators=(",", ":"), default=asdict)
        return text.encode("utf-8", "surrogatepass")


def decode(value: bytes) -> Any:
    try:
        return orjson.loads(value)
    except orjson.JSONDecodeError:
        return json.loads(value.decode("utf-8", "surrogatepass"))


# --- writing ------------------------------------------------------------------------------------------------


def state_fields(
    transaction: Transaction, timeline: Sequence[Any], *, has_log: bool = False
) -> dict[str, Any]:
    """Return the fields of a transaction's state. With `has_log`, the settled calls are left out."""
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
        "calls": calls_fields(transaction.unsettled_calls() if has_log else transaction.calls.items()),
    }
    if not transaction.owner:
        del state["owner"]
    if transaction.finished_unix_ms:
        state["finished"] = transaction.finished_unix_ms
        # Copy these fields from the request record, because trimming deletes that record.
        for name in ("digest", "canonical_digest", "fingerprint_hash", "service", "started_by"):
            if value := getattr(transaction, name):
                state[name] = value
    elif transaction.model in TWO_PHASE and len(transaction.branches) <= BRANCH_IDS_MAX:
        state["branches"] = [branch.branch_id for branch in transaction.branches]
    if transaction.created_steady_ms:
        state["created_steady"] = transaction.created_steady_ms
    if transaction.finished_steady_ms:
        state["finished_steady"] = transaction.finished_steady_ms
    if transaction.tags:
        state["tags"] = transaction.tags
    if transaction.rollback_reason:
        state["reason"] = transaction.rollback_reason
    if transaction.is_stopped:
        state["stopped"] = True
    if transaction.effects:
        state["effects"] = transaction.effects
    if transaction.is_decided:
        state["decided"] = True
    if transaction.last_error:
        state["trouble"] = transaction.last_error
    if transaction.can_look_up:
        state["can_look_up"] = transaction.can_look_up
    if transaction.earlier_digest:
        state["earlier_digest"] = transaction.earlier_digest
    if transaction.attempt_digests:
        state["attempt_digests"] = transaction.attempt_digests
    if transaction.restored_unix_s:
        state["restored"] = transaction.restored_unix_s
    if transaction.redirects:
        state["moved"] = {str(key): url for key, url in transaction.redirects.items()}
    if options := _option_fields(transaction):
        state["options"] = options
    if timeline:
        state["timeline"] = timeline
    return state


def _version(transaction: Transaction) -> int:
    if transaction.model == "workflow":
        if transaction.status.is_final:
            return V_WORKFLOW
        if transaction.has_journal:
            return V_JOURNAL
        return V_GRPC if transaction.uses_grpc() else V_WORKFLOW
    if transaction.status.is_final and not transaction.running():
        return V_PLAIN
    for _, call in transaction.unsettled_calls():
        if (call.answer and call.status is CallStatus.PREPARED) or (call.repair and call.is_running):
            return V_OPERATOR
    if transaction.cached(Transaction.uses_grpc):
        return V_GRPC
    return V_NEW_CALLS if _has_new_calls(transaction) else V_PLAIN


def _has_new_calls(transaction: Transaction) -> bool:
    if transaction.cached(_has_new_branches):
        return True
    return bool(transaction.redirects or transaction.last_error) or transaction.model == "xa"


def _has_new_branches(transaction: Transaction) -> bool:
    return any(branch.check_back or "then" in branch.urls for branch in transaction.branches)


def calls_fields(calls: Iterable[tuple[CallKey, Call]]) -> dict[str, Any]:
    return {"/".join(key): _call_fields(call) for key, call in calls}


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
    if call.is_unclear:
        fields["unclear"] = True
    if call.repair:
        fields |= {"repair": call.repair, "by": call.repaired_by}
    if call.harmless:
        fields["harmless"] = call.harmless
    if call.clash:
        fields["clash"] = call.clash
    if call.question:
        fields |= {"question": call.question, "answer": call.answer}
    return fields


def _option_fields(transaction: Transaction) -> dict[str, Any]:
    """Return the options that differ from their defaults, all of which are falsy."""
    options = transaction.options
    if options is DEFAULT_OPTIONS[options.wait_result]:
        return {"wait_result": True} if options.wait_result else {}
    fields = {name: value for name in Options.__dataclass_fields__ if (value := getattr(options, name))}
    if options.orders:
        fields["orders"] = transaction.cached(_order_fields)
    return fields


def _order_fields(transaction: Transaction) -> dict[str, Any]:
    return {str(step): earlier for step, earlier in transaction.options.orders.items()}


def encode_request(transaction: Transaction) -> bytes:
    request: dict[str, Any] = {"branches": [*map(branch_fields, transaction.branches)], "listed": True}
    for name in ("query_prepared", "custom_data", "protocol", "digest", "service", "started_by"):
        if value := getattr(transaction, name):
            request[name] = value
    for name in ("payload_digest", "fingerprint_hash", "canonical_digest", "canonical_payload_digest"):
        if value := getattr(transaction, name):
            request[name] = value
    if transaction.payload_times:
        request["payload_times"] = transaction.payload_times
    if transaction.needs_tries:
        request["needs_tries"] = True
    if transaction.trace:
        request |= trace_fields(transaction.trace)
    return encode(request)


def branch_fields(branch: Branch) -> dict[str, Any]:
    fields: dict[str, Any] = {"id": branch.branch_id, "urls": dict(branch.urls), "payload": branch.payload}
    if isinstance(branch.payload, bytes):
        fields |= {"payload": "", "base64": as_text(branch.payload)}
    if branch.is_check:
        fields["check"] = True
    return fields | {"check_back": branch.check_back} if branch.check_back else fields


def encode_reading(reading: Reading) -> bytes:
    return encode({"steady": reading.steady_ms, "unix": reading.unix_ms})


def encode_tombstone(transaction: Transaction, result: str) -> bytes:
    """Return the `state` of a removed transaction. `result` is a workflow's result as JSON, or ""."""
    fields: dict[str, Any] = {
        "v": V_PLAIN,
        "model": transaction.model,
        "status": transaction.status,
        "created": transaction.created_unix_ms,
        "finished": transaction.finished_unix_ms,
        "reason": transaction.rollback_reason,
        "stopped": transaction.is_stopped,
        "digest": transaction.digest,
    }
    for name in ("service", "started_by", "fingerprint_hash", "canonical_digest", "effects"):
        if value := getattr(transaction, name):
            fields[name] = value
    if result:
        fields["result"] = result
    return encode(fields)


# --- reading ------------------------------------------------------------------------------------------------


def decode_state(gid: str, found: Item) -> dict[str, Any]:
    state: dict[str, Any] = decode(found.value)
    if state["v"] > VERSION:
        raise UnknownVersion(
            f"transaction {gid} was written by a newer version of quorumlog. Ask a node that runs that "
            "version, or upgrade this one"
        )
    return state


def has_log(state: Mapping[str, Any]) -> bool:
    return isinstance(state.get("calls"), int)


def is_over(state: Mapping[str, Any]) -> bool:
    """Return whether a state is finished and has no call in flight. `state` must not be a tombstone."""
    if "finished" not in state or has_log(state) or not Status(state["status"]).is_final:
        return False
    return not any("running" in call for call in state["calls"].values())


def owner_of(state: bytes) -> int:
    """Return the owner of a transaction without decoding the rest: it is the first field, if there is one."""
    return _parse_owner(state[:_OWNER_BYTES_MAX])


@lru_cache(maxsize=64)
def _parse_owner(prefix: bytes) -> int:
    found = _OWNER.match(prefix)
    return int(found[1]) if found else 0


def seems_unfinished(state: bytes) -> bool:
    """Guess whether a transaction is unfinished, without decoding its state, which may be packed."""
    return not state.startswith(MAGIC) and b'"finished":' not in state


def outcome(state: bytes) -> TransactionOutcome:
    fields = decode(state)
    status = Status(fields["status"])
    is_decided = status.is_final or "decided" in fields
    return TransactionOutcome(
        status, fields.get("reason", ""), is_decided, old_records.is_stopped(fields), _effects(fields)
    )


def _effects(state: Mapping[str, Any]) -> Effects | None:
    return Effects(state["effects"]) if "effects" in state else None


def transaction_from(
    gid: str,
    state: Mapping[str, Any],
    request: Mapping[str, Any],
    branches: list[Branch],
    results: dict[str, str],
) -> Transaction:
    """Build a transaction from its decoded `state` and `request`, and the parts that have their own keys."""
    transaction = Transaction(
        gid=gid,
        model=state["model"],
        status=Status(state["status"]),
        began=state["began"],
        created_unix_ms=state["created"],
        options=_decode_options(state["options"]) if "options" in state else DEFAULT_OPTIONS[False],
        branches=branches,
        calls={CallKey(*key.rsplit("/", 1)): _decode_call(fields) for key, fields in state["calls"].items()},
        query_prepared=request.get("query_prepared", ""),
        custom_data=request.get("custom_data", ""),
        protocol=request.get("protocol", ""),
        digest=request.get("digest", ""),
        tags=tuple(state.get("tags", ())),
        rollback_reason=state.get("reason", ""),
        attempts=state["attempts"],
        redirects={CallKey(*key.rsplit("/", 1)): url for key, url in state.get("moved", {}).items()},
        results=results,
        due=state["due"],
        updated_unix_ms=state["updated"],
        finished_unix_ms=state.get("finished", 0),
        created_steady_ms=state.get("created_steady", 0),
        finished_steady_ms=state.get("finished_steady", 0),
        is_stopped=state.get("stopped", False),
        owner=state.get("owner", 0),
        last_error=state.get("trouble", ""),
        can_look_up=state.get("can_look_up", 0),
        earlier_digest=state.get("earlier_digest", ""),
        attempt_digests=state.get("attempt_digests", {}),
        restored_unix_s=state.get("restored", 0),
        has_journal=state["v"] in (V_JOURNAL, V_CALLS),
        started_by=request.get("started_by", ""),
        service=request.get("service", ""),
        trace=read_trace(request) if TRACEPARENT in request else None,
        payload_digest=request.get("payload_digest", ""),
        payload_times=request.get("payload_times", ""),
        canonical_digest=request.get("canonical_digest", ""),
        canonical_payload_digest=request.get("canonical_payload_digest", ""),
        fingerprint_hash=request.get("fingerprint_hash", ""),
        needs_tries=request.get("needs_tries", False),
        effects=_effects(state),
    )
    return old_records.complete(transaction)


def _decode_call(fields: Mapping[str, Any]) -> Call:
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
        fields.get("unclear", False),
        fields.get("repair", ""),
        fields.get("question", ""),
        fields.get("answer", ""),
        fields.get("harmless", 0),
        fields.get("by", ""),
        Clash(fields["clash"]) if "clash" in fields else None,
    )


def _decode_options(fields: Mapping[str, Any]) -> Options:
    known = {name: value for name, value in fields.items() if name in Options.__dataclass_fields__}
    if "orders" in known:
        known["orders"] = {int(step): tuple(earlier) for step, earlier in known["orders"].items()}
    return Options(**known)


def branch_from(fields: Mapping[str, Any]) -> Branch:
    payload = b64decode(fields["base64"]) if "base64" in fields else fields["payload"]
    return Branch(
        fields["id"], fields["urls"], payload, fields.get("check_back", ""), fields.get("check", False)
    )


def attempt_from(fields: Mapping[str, Any]) -> Attempt:
    known = {name: value for name, value in fields.items() if name in Attempt.__dataclass_fields__}
    known["result"] = Result(known["result"])
    return Attempt(**known)


def reading_from(value: bytes) -> Reading:
    fields = decode(value)
    return Reading(fields["steady"], fields["unix"])


def tombstone_from(gid: str, fields: Mapping[str, Any]) -> Transaction:
    """Build a removed or trimmed transaction, which has an outcome but no branches or timeline."""
    return Transaction(
        gid=gid,
        model=fields["model"],
        status=Status(fields["status"]),
        began=0,
        created_unix_ms=fields["created"],
        updated_unix_ms=fields["finished"],
        finished_unix_ms=fields["finished"],
        finished_steady_ms=fields.get("finished_steady", 0),
        rollback_reason=fields.get("reason", ""),
        is_stopped=old_records.is_stopped(fields),
        digest=fields.get("digest", ""),
        service=fields.get("service", ""),
        started_by=fields.get("started_by", ""),
        results={WORKFLOW: fields["result"]} if "result" in fields else {},
        canonical_digest=fields.get("canonical_digest", ""),
        fingerprint_hash=fields.get("fingerprint_hash", ""),
        effects=_effects(fields),
    )
