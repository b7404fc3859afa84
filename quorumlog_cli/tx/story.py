"""Describes a transaction in words: its state, what happens next and when, and who has to act.

These are pure functions of the coordinator's JSON and its time.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from datetime import datetime
from typing import Final
from urllib.parse import urlsplit

from kvstore.printable import printable
from quorumlog._protocol import grpc_calls
from quorumlog._protocol.holds import DIFFERS, REASONS_AFTER_RESTORE
from quorumlog._protocol.refusals import Refusal
from quorumlog_cli.console.format import ago, clock, columns, duration, parse_time, short, until
from quorumlog_cli.tx import workflow_story
from quorumlog_cli.tx.client import Json
from quorumlog_cli.tx.participants import why_blocked

Row = Sequence[str]

LIST_HEADER: Final = ("ID", "TYPE", "STATUS", "BEGUN", "NEXT")
_STEPS_HEADER: Final = ("STEP", "STATE", "ATTEMPTS", "URL")
TIMELINE_HEADER: Final = ("TIME", "TOOK", "STEP", "RESULT", "NODE", "DETAIL")

_COMPENSATIONS: Final = ("compensate", "cancel", "rollback")
"""The operations that roll a step back. All others go forward."""

_FOLLOW_UPS: Final = ("then", "instead")
"""The follow-up calls of a saga, and their fallbacks."""

_FAILED: Final = {
    "saga": "failed, and rolled back",
    "tcc": "failed: every reservation was cancelled",
    "xa": "failed: every database has rolled back",
    "msg": "failed: its initiator decided against it, and nothing was sent",
    "workflow": "failed, and rolled back",
}

_MAY_BE_COMMITTED: Final = "some work may be committed: do not repeat it under a new id"
_NOT_COMMITTED: Final = "nothing: it is safe to repeat the work under a new id"
_NO_RECORDS: Final = "No steps are recorded: there were none, or their records have been removed."

_FIRST_PHASE: Final = {"tcc": "reserved", "xa": "prepared, with its locks"}
"""What a branch has done before the decision."""


def is_over(transaction: Json) -> bool:
    return transaction["status"] in ("succeed", "failed")


def list_rows(transactions: Iterable[Json], cluster: Json | None, now: datetime) -> list[Row]:
    """Return a row for each transaction. `cluster` is /v1/status; None if all of them are finished."""
    return [
        (
            printable(transaction["gid"]),
            printable(transaction["type"]),
            transaction["status"],
            ago(parse_time(transaction["created"]), now),
            _remark(transaction, cluster, now),
        )
        for transaction in transactions
    ]


def _remark(transaction: Json, cluster: Json | None, now: datetime) -> str:
    if transaction["attention"]:
        return f"NEEDS ATTENTION: {short(transaction['attention'])}"
    if not transaction["finished"]:
        return obstacle(cluster) or _hold_up(transaction, now) or next_event(transaction, now)
    ended = f"ended {ago(parse_time(transaction['finished']), now)}"
    return ": ".join(filter(None, (ended, short(transaction["rollback_reason"]))))


def describe(
    transaction: Json, cluster: Json | None, now: datetime, *, is_one_step: bool = False
) -> Iterator[str]:
    """Describe the whole transaction, beginning with what matters now. `cluster` is /v1/status; None if the
    transaction is finished. A workflow may have the field `story`, perhaps of only one step."""
    yield f"{printable(transaction['gid'])} ({printable(transaction['type'])})"
    yield ""
    yield from columns([(f"  {label}", text) for label, text in _summary(transaction, cluster, now)])
    yield ""
    told = transaction.get("story")
    if (
        told
        and is_over(transaction)
        and not (told["steps_total"] or told["failures"] or transaction["timeline"])
    ):
        yield _NO_RECORDS
        return
    if told:
        yield from (workflow_story.whole_steps if is_one_step else workflow_story.steps)(told, now)
        if actions := [entry for entry in transaction["timeline"] if not entry["branch"] and not is_one_step]:
            rows = (_timeline_row(entry, parse_time(entry["started"])) for entry in actions)
            yield from ("", *columns([TIMELINE_HEADER, *rows]))
        return
    yield from columns([_STEPS_HEADER, *_steps(transaction, now)])
    yield ""
    yield from timeline(transaction, now)


def _summary(transaction: Json, cluster: Json | None, now: datetime) -> Iterator[tuple[str, str]]:
    yield "status", describe_state(transaction)
    if transaction["attention"]:
        yield "attention", printable(transaction["attention"])  # it ends with what to do
    if participant := transaction.get("waits_for"):
        if participant["address"] not in transaction["attention"]:
            yield "waits for", f"{short(participant['address'])}, which {why_blocked(participant, now)}"
        if participant["failing_since"]:
            since = parse_time(participant["failing_since"])
            yield "failing", f"since {clock(since, now)}, {ago(since, now)}"
    if told := transaction.get("story"):
        yield from workflow_story.facts(told, now)
    yield from _locks(transaction.get("runs_in") or {})
    yield "next", obstacle(cluster) or next_event(transaction, now)
    yield "who acts", who_acts(transaction, cluster)
    created = parse_time(transaction["created"])
    yield "begun", f"{clock(created, now)}, {ago(created, now)}"
    if transaction["finished"]:
        finished = parse_time(transaction["finished"])
        took = duration((finished - created).total_seconds())
        yield "ended", f"{clock(finished, now)}, {ago(finished, now)}, after {took}"
    if transaction["rollback_reason"]:
        yield "reason", short(transaction["rollback_reason"])
    if transaction["status"] in ("aborting", "failed") and "may_be_committed" in transaction:
        yield "committed", _MAY_BE_COMMITTED if transaction["may_be_committed"] else _NOT_COMMITTED
    if transaction["tags"]:
        yield "tags", "  ".join(map(printable, transaction["tags"]))
    if trace_id := transaction.get("trace_id"):
        yield "trace", printable(trace_id)


def _locks(runs_in: Json) -> Iterator[tuple[str, str]]:
    """Say which keys a workflow holds or waits for, and who waits for it."""
    if runs_in.get("locks"):
        yield "wants lock" if runs_in["blocked_by"] else "holds lock", _listed(runs_in["locks"])
    if runs_in.get("blocks"):
        yield "blocks", _listed(runs_in["blocks"])


def _listed(names: Iterable[str]) -> str:
    return ", ".join(map(printable, names))


def describe_state(transaction: Json) -> str:
    """Describe the state of a transaction."""
    status = transaction["status"]
    if transaction["stopped"]:
        return "failed: an operator stopped it, and its completed steps were not compensated"
    if status == "succeed":
        return "succeeded"
    if status == "failed":
        return _FAILED.get(transaction["type"], "failed")
    if status == "prepared":
        return "prepared: begun, and not decided yet"
    is_forward = status == "submitted"
    calls = [call for call in _relevant(transaction) if (call["op"] in _COMPENSATIONS) != is_forward]
    calls = [call for call in calls if call["op"] not in _FOLLOW_UPS] or calls
    done = sum(call["status"] == "succeed" for call in calls)
    if is_forward and transaction["type"] == "workflow":  # its number of steps is not known in advance
        state = "halted" if _is_halted(transaction) else "going forward"
        return f"submitted: {state}, {done} step{'s' if done != 1 else ''} done"
    direction = "submitted: going forward" if is_forward else "aborting: being rolled back"
    if is_forward and done == len(calls):
        return f"submitted: decided, all {done} steps are done, and follow-up calls are in progress"
    return f"{direction}, {done} of {len(calls)} steps done"


def _is_halted(transaction: Json) -> bool:
    return (transaction.get("runs_in") or {}).get("state") == "halted"


def next_event(transaction: Json, now: datetime) -> str:
    """Say what the coordinator does next, and when. Also works for list entries, which have no "calls"."""
    if is_over(transaction):
        return "nothing: it is over"
    if runs_in := transaction.get("runs_in"):
        attention = transaction.get("attention") or ""
        command = "accept" if attention.startswith(DIFFERS) else "retry"
        if runs_in.get("waits_for") == "operator":
            if attention.startswith(REASONS_AFTER_RESTORE):
                return "held after a restore, until an operator decides"
            return f"waits for `quorumlog tx {command}` or `tx rollback`"
        if runs_in.get("waits_for") == "turn":
            return "queued behind the concurrency or rate limit of its function"
        if runs_in.get("waits_for") == "lock":
            return f"waits for a lock, behind {short(', '.join(runs_in['blocked_by']))}"
        if runs_in.get("waits_for") == "wait":
            return "suspended until its timer, event, message or child wakes it"
        if _is_halted(transaction):
            return f"resumes when a fix is deployed, or after `quorumlog tx {command}`"
        if not runs_in["process"]:
            return f"resumes when a worker of {short(runs_in['service'])} can run it"
        host = f", on {short(runs_in['host'])}" if runs_in.get("host") else ""
        return f"runs in worker {short(runs_in['process'])} of {short(runs_in['service'])}{host}"
    if Refusal.parse(transaction.get("attention") or "").is_id_reused:
        return "waits for an operator"
    open_calls = [call for call in transaction.get("calls", ()) if call["status"] == "prepared"]
    running = [_name(call) for call in open_calls if call["running"]]
    if running:
        return f"waits for the answer of {', '.join(running)}"
    waiting = [call for call in open_calls if call["next_attempt"]]
    participant = transaction.get("waits_for")
    if participant and not any(parse_time(call["next_attempt"]) > now for call in waiting):
        if not participant["paused_until"]:
            return "continues when it leaves the queue"
        again = until(parse_time(participant["paused_until"]), now)
        return f"continues when the participant recovers; its circuit breaker allows a probe {again}"
    if waiting:
        first = min(waiting, key=lambda call: parse_time(call["next_attempt"]))
        verb = "retries" if first["attempts"] else "calls"
        return f"{verb} {_name(first)} {until(parse_time(first['next_attempt']), now)}"
    due = parse_time(transaction["next_attempt"]) if transaction["next_attempt"] else None
    if transaction["type"] == "workflow":  # it uses a DTM client, since ours would have "runs_in"
        return f"runs in its service{f', which is called back {until(due, now)}' if due else ''}"
    if transaction["status"] == "prepared":
        limit = f", until {clock(due, now)}" if due else ""
        return f"waits for its initiator to submit or abort{limit}"
    return f"continues {until(due, now)}" if due else "continues now"


def who_acts(transaction: Json, cluster: Json | None) -> str:
    """Say who must act so that the transaction continues."""
    if is_over(transaction):
        return "nobody"
    if obstacle(cluster):
        return "an operator of the cluster"
    if runs_in := transaction.get("runs_in"):
        if runs_in.get("waits_for") == "operator":
            return "an operator, after checking what the service has done"
        if transaction["attention"] or not (runs_in["process"] or runs_in.get("waits_for")):
            return f"whoever runs the service {short(runs_in['service'])}"
        for wait in (transaction.get("story") or {}).get("waits", ()):
            if wait["type"] in ("event", "message"):
                return f"whoever sends the {wait['type']} {short(wait['name'] or '')}".rstrip()
        return "nobody: the service continues by itself"
    refusal = Refusal.parse(transaction["attention"])
    if refusal.is_conflict:
        return "an operator: no retry can resolve the conflict"
    if refusal.is_id_reused:
        return "an operator: no retry can make the participant do the work"
    if refusal.is_lost_branch:
        return "whoever runs the participant's database: no retry can bring the branch back"
    if transaction["attention"]:
        host = short(_host(_failing_url(transaction)))
        if any(call["last_result"] == "forbidden" for call in _failing_calls(transaction)):
            return f"an operator of the cluster: no --participant-allow rule covers {host}"
        return f"whoever runs {host}; once that works, `quorumlog tx retry` skips the backoff"
    if transaction["type"] == "workflow":
        return "nobody: the service continues by itself"
    if transaction["status"] == "prepared":
        return "its initiator, the application that began it"
    participant = transaction.get("waits_for")
    yet = " yet" if participant and participant["failing_since"] else ""
    return f"nobody{yet}: the coordinator continues by itself"


def _failing_calls(transaction: Json) -> list[Json]:
    """Return the calls that have failed, the worst first."""
    calls = [call for call in transaction.get("calls", ()) if call["failures"]]
    return sorted(calls, key=lambda call: -int(call["failures"]))


def _failing_url(transaction: Json) -> str:
    """Return the URL of the participant that an operator has to fix."""
    participant = transaction.get("waits_for")
    urls = [participant["address"]] if participant and participant["failing_since"] else []
    urls += [call["url"] for call in _failing_calls(transaction)]
    return str(urls[0]) if urls else "the participant"


def _hold_up(transaction: Json, now: datetime) -> str:
    """Say for which participant a transaction waits, and why; "" if it waits for none."""
    participant = transaction.get("waits_for")
    if not participant:
        return ""
    return f"waits for {short(participant['address'])}, which {why_blocked(participant, now)}"


def obstacle(cluster: Json | None) -> str:
    """Say what blocks all transactions; "" if nothing does."""
    if cluster is None:
        return ""
    if cluster["is_paused"]:
        return "nothing: the coordinator is paused after a restore, until `quorumlog tx resume`"
    if cluster["executor"] is None and cluster["unfinished"]:
        return "nothing: no node executes transactions now; one takes over when the cluster has a leader"
    return ""


def _relevant(transaction: Json) -> list[Json]:
    """Return the calls worth showing. Omit those that were not made and, as things stand, never will be, and
    the empty compensation of a step that has none."""
    goes_back = transaction["status"] in ("aborting", "failed")
    is_workflow = transaction["type"] == "workflow"  # its steps run in a worker, and need no URL
    return [
        call
        for call in transaction["calls"]
        if call["attempts"] or call["status"] != "prepared" or (call["op"] in _COMPENSATIONS) == goes_back
        if call["url"] or is_workflow or call["op"] not in _COMPENSATIONS
    ]


def _steps(transaction: Json, now: datetime) -> Iterator[Row]:
    for call in _relevant(transaction):
        yield _name(call), _state(call, transaction, now), str(call["attempts"]), short(call["url"])


def _state(call: Json, transaction: Json, now: datetime) -> str:
    if call["status"] == "succeed":
        return "done"
    if call["status"] == "failed":  # refused, or abandoned for its fallback
        return "refused" if call["last_result"] == "refused" else f"given up: {call['last_result']}"
    if call["running"]:
        return "called, no answer yet"
    if not call["attempts"]:
        return "never called" if is_over(transaction) else "not called yet"
    if is_over(transaction):
        return f"given up: {call['last_result']}"
    return f"{call['last_result']}, {call['failures']} in a row" if call["failures"] else call["last_result"]


def timeline(transaction: Json, now: datetime) -> Iterator[str]:
    """List every attempt, and which node took over."""
    rows = list(timeline_rows(transaction, now))
    is_workflow = transaction["type"] == "workflow"  # a worker reports a step only once it has ended
    none = "No step has ended yet." if is_workflow else "Nothing has been called yet."
    none = _NO_RECORDS if is_over(transaction) else none
    yield from columns([TIMELINE_HEADER, *rows]) if rows else [none]


def timeline_rows(transaction: Json, now: datetime) -> Iterator[Row]:
    """Yield a row for each attempt. A remark between them is a row with one cell."""
    running = sum(call["running"] for call in transaction["calls"])
    day, node, number = now.date(), None, 0
    for entry in transaction["timeline"]:
        started = parse_time(entry["started"])
        if started.date() != day:
            day = started.date()
            yield (f"-- {day} --",)
        missing = entry["number"] - number - 1
        if missing > running:
            yield (f"-- {missing} attempts in between are not kept --",)
        number = entry["number"]
        if entry["branch"]:
            if node not in (None, entry["node"]):
                yield (f"-- {printable(entry['node'])} took over --",)
            node = entry["node"]
        yield _timeline_row(entry, started)


def _timeline_row(entry: Json, started: datetime) -> Row:
    clock_ms = f"{started:%H:%M:%S}.{started.microsecond // 1000:03}"
    if not entry["branch"]:
        return (
            clock_ms,
            "",
            "operator",
            printable(entry["op"]),
            printable(entry["node"]),
            short(entry["detail"]),
        )
    detail = short(entry["detail"]) or (f"HTTP {entry['status_code']}" if entry["status_code"] else "")
    took = duration(entry["duration_ms"] / 1000)
    return clock_ms, took, _name(entry), printable(entry["result"]), printable(entry["node"]), detail


def retry_effect(transaction: Json) -> str:
    """Say in a few words what a retry does."""
    return "failed calls are retried now"


def retry_warning(transaction: Json) -> Iterator[str]:
    """Say which calls a retry makes."""
    waiting = [call for call in transaction["calls"] if call["status"] == "prepared" and call["next_attempt"]]
    if waiting:
        yield f"{short(transaction['gid'])} skips its backoff, and retries:"
        yield from columns([(f"  {_name(call)}", short(call["url"])) for call in waiting])
    elif transaction.get("runs_in"):
        yield f"{short(transaction['gid'])} retries any failing step now, or is replayed if it has halted."
    else:
        yield f"{short(transaction['gid'])} has no call that waits for its next attempt."


def rollback_effect(transaction: Json) -> str:
    """Say in a few words what a rollback does."""
    each = {"tcc": "reservation is cancelled", "xa": "database rolls back"}
    return f"ends as failed, and every {each.get(transaction['type'], 'step that was called is compensated')}"


def rollback_warning(transaction: Json) -> Iterator[str]:
    """Say which compensations a rollback calls."""
    yield f"{short(transaction['gid'])} will be rolled back, and will end as failed."
    branches = {step.partition("/")[0] for step, *_ in _uncompensated(transaction)}
    calls = [
        call for call in transaction["calls"] if call["op"] in _COMPENSATIONS and call["branch"] in branches
    ]
    if calls:
        yield "These compensations are called:"
        none = "none: this step has no compensation"
        yield from columns([(f"  {_name(call)}", short(call["url"]) or none) for call in calls])
    else:
        yield "No step has been called, so there is nothing to compensate."


def stop_effect(transaction: Json) -> str:
    """Say in a few words what a stop does."""
    return "ends as failed: nothing more is called, and nothing is compensated"


def stop_warning(transaction: Json) -> Iterator[str]:
    """Explain the consequences of ending an unfinished transaction by force."""
    yield f"{short(transaction['gid'])} will end as failed. Nothing more is called, and nothing compensated."
    left = _uncompensated(transaction)
    if left:
        yield "This stays as it is, and somebody has to clean it up by hand:"
        yield from columns([(f"  {step}", *rest) for step, *rest in left])
    else:
        yield "No step has been called, so there is nothing to clean up."


AFTER_RESTORE: Final = (
    "Workflows have lost what came after the backup: their steps, messages, events and cancels.",
    "One is held if its databases or an outbox show that it went on, and before it is rolled back. Otherwise"
    " its steps without a barrier run again.",
    "Once workers and relays run, decide on each workflow in `quorumlog tx list --attention`:"
    " `quorumlog tx show ID` says how.",
)


def resume_warning(cluster: Json, *, may_have_workflows: bool) -> Iterator[str]:
    """Explain the consequences of resuming after a restore."""
    yield f"The state was restored from a backup. {cluster['unfinished']} transactions in it are unfinished."
    yield "Their participants will be called, even if they were already called after the backup was made."
    yield "If the cluster that the backup comes from still runs, everything is done twice."
    if may_have_workflows:
        yield from AFTER_RESTORE


def _uncompensated(transaction: Json) -> list[Row]:
    """Return the steps that would stay uncompensated if the transaction ended now: name, state and URL."""
    calls = transaction["calls"]
    compensated = {
        call["branch"] for call in calls if call["op"] in _COMPENSATIONS and call["status"] == "succeed"
    }
    rows: list[Row] = []
    for call in calls:
        if call["op"] in _COMPENSATIONS or call["branch"] in compensated:
            continue
        if call["status"] == "succeed":
            rows.append((_name(call), "done", short(call["url"])))
        elif call["status"] == "prepared" and call["attempts"]:
            rows.append((_name(call), "called, perhaps done", short(call["url"])))
        elif transaction["type"] in _FIRST_PHASE:
            rows.append((_name(call), _FIRST_PHASE[transaction["type"]], short(call["url"])))
    return rows


def _name(call: Json) -> str:
    return printable(f"{call['branch']}/{call['op']}")


def _host(url: str) -> str:
    if found := grpc_calls.URL.fullmatch(url):
        return found["name"] or found["endpoints"] or found["bare"] or found["authority"]
    try:
        return urlsplit(url).netloc.rpartition("@")[2] or url
    except ValueError:
        return url
