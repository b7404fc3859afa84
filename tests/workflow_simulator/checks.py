"""What must hold after each write to the store, and at the end of a run."""

import re
from collections import Counter, defaultdict
from math import inf

from tests.workflow_simulator.actions import check_reruns
from tests.workflow_simulator.loop import now
from tests.workflow_simulator.programs import LIMITED
from tests.workflow_simulator.services import PLAIN

ROUNDING_S = 0.002
"""Deadlines are stored in milliseconds."""


def check_write(simulation, gid, before):
    """Check a write that has changed the `Run` of a workflow, which was `before`."""
    history = simulation.history
    _check_start(history, gid, before)
    _check_children(history, gid, before)
    _check_owner(simulation, gid, before)
    _check_lock(history, gid)
    if gid in history.held and history.records[gid].status == "failed":
        history.fail("restore", f"{gid} is rolled back after a restore, and no operator has released it")
    limited = (gid for gid, program in history.programs.items() if program.function == LIMITED)
    running = [gid for gid in limited if history.records[gid].has_slot]
    if len(running) > simulation.at_once:
        history.fail("limit", f"{', '.join(running)} run at once")


def _check_start(history, gid, before):
    record = history.records[gid]
    record.beginnings += before is None
    if record.beginnings > 1:
        history.fail("start", f"{gid} begins a second time")


def _check_children(history, gid, before):
    record, parent = history.records[gid], history.programs[gid].parent
    is_child = record.run is not None and bool(record.run.parent)
    # One that was only started may get its parent late. It goes on, as after a cancel before the wait.
    if is_child and before is None and history.records[parent].status == "failed":
        history.fail("children", f"{gid} begins after its parent {parent} was rolled back")
    if record.status == "failed":
        earlier = (entry for generation in record.generations[:-1] for entry in generation.journal)
        final = {entry["name"] for entry in earlier if entry["kind"] == "child"}
        for child in history.programs.values():
            run = history.records[child.gid].run
            is_only_started = f"gid='{child.gid}', how='started" in repr(history.programs[gid].body)
            if child.parent == gid and child.gid not in final and run and (run.parent or not is_only_started):
                history.fail("children", f"{gid} is rolled back, and its child {child.gid} has not ended")


def _check_owner(simulation, gid, before):
    history = simulation.history
    run, function = history.records[gid].run, history.programs[gid].function
    new_owner = run and simulation.worker_ids.get(run.process)  # a relay has no id
    if run and run.process and not (new_owner and function in new_owner.functions):
        history.fail("functions", f"{gid} is given to {run.process}, which does not define {function}")
    if before and before.process and run and run.process != before.process:
        owner = simulation.worker_ids[before.process]
        is_given_up = run.is_suspended or run.generation != before.generation or before.rewinds_to
        may_be_held = simulation.counts["restore"] or simulation.counts["lose_commit"]
        is_given_up = is_given_up or (run.is_stopped and may_be_held)
        owner.may_lose_claims |= not is_given_up and now() < history.late_heartbeats_until
        if owner.is_open and not (is_given_up or owner.may_lose_claims or owner.may_halt):
            history.fail("lease", f"{gid} is taken from {owner.name}, which is healthy")


def _check_lock(history, gid):
    """A lock is held from its entry `granted` until the workflow has ended or continues as new."""
    record = history.records[gid]
    lock = record.generations[-1]
    if not (record.run and lock.token):
        return
    for other_gid, other in history.records.items():
        rival = other.generations[-1]
        if other_gid != gid and other.run and rival.keys & lock.keys:
            if rival.token:
                history.fail("lock", f"{gid} and {other_gid} hold the same key")
            elif rival.arrival < lock.arrival and other.status == "submitted":
                history.fail("order", f"{gid} has overtaken {other_gid}")
    for key in sorted(lock.keys):
        last = history.tokens.get(key)
        if last is not None and last is not lock and last.token >= lock.token:
            history.fail("token", f"{gid} has the token {lock.token} for {key}, after {last.token}")
        history.tokens[key] = lock


def check_end(history):
    for gid, record in [*history.records.items()]:
        for kind, check in _AT_THE_END.items():
            for text in check(history, gid, record) if record.status else ():
                history.fail(kind, f"{gid} {text}")


def _outcome(history, gid, record):
    if record.attention:
        yield f"has ended, and needs attention: {record.attention}"
    if record.status == "failed" and any(each["kind"] == "pivot" for each in record.journal):
        yield "is rolled back after its point of no return"
    if gid in history.cancelled and record.status != "failed":
        yield "has succeeded, although a cancel was accepted"
    if gid in history.outcomes and str(history.outcomes[gid] or "") != record.result:
        yield f"has the result {record.result or None}, but its caller got {history.outcomes[gid]}"


def _journal(history, gid, record):
    """Each step has at most one outcome, and each that is to be undone was undone."""
    outcomes = [each["id"] for each in record.entries if each["kind"] in ("done", "refused", "failed")]
    undone = [each["id"] for each in record.journal if each["kind"] == "undone"]
    if len({*outcomes}) < len(outcomes) or len({*undone}) < len(undone):
        yield "has two outcomes of one step"
    done = [each["id"] for each in record.journal if each["kind"] == "done" and each.get("undo")]
    expected = done[::-1] if record.status == "failed" else []
    found = [each for each in undone if each in done]
    # If both the coordinator and the worker have recorded the end of a child, either may set its order.
    twice = {each["id"] for each in record.journal if each["kind"] == "ended"}
    if sorted(found) == sorted(expected):
        found, expected = ([each for each in ids if each not in twice] for ids in (found, expected))
    if gid in history.reruns:  # a cancel may have followed the undos of a rewind, which skip earlier steps
        found, expected = sorted(found), sorted(expected)
    if found != expected:
        yield f"is {record.status}, has done {done}, and has undone {undone}"
    for each in record.journal if record.status == "failed" else ():
        if each["kind"] == "failed" and each.get("undo") and each["id"] not in undone:
            yield f"is rolled back, and has not undone the failed step {each['id']}"


def _effects(history, gid, record):
    if gid in history.rewound or gid in history.reruns:
        return
    by_label, unjudged = defaultdict(list), history.by_hand | history.lost
    for effect in history.effects[gid]:
        if effect.call.step.name not in unjudged:
            by_label[effect.call.label].append(effect)
    done = [each["data"].strip('"') for each in record.entries if each["kind"] == "done"]
    done = [label for label in done if label.startswith("s") and label.split("-")[0] not in unjudged]
    for label in done:
        if not any(effect.op == "do" for effect in by_label[label]):
            yield f"has recorded {label}, which had no effect"
    for label, effects in by_label.items():
        if effects:
            is_final = effects[0].call.execution.claimed["generation"] < len(record.generations) - 1
            status = "succeed" if is_final else record.status
            yield from (f"{text} {label}" for text in _step(status, effects, label in done))
    behind_barriers = (each.call.step for each in history.effects[gid] if each.op == "do")
    for name, times in Counter(step.name for step in behind_barriers if step.how not in PLAIN).items():
        if times > 1:
            yield f"has applied {name} {times} times, in spite of its barrier"
    undone = [*dict.fromkeys(each.call.label for each in history.effects[gid] if each.op == "undo")]
    if [label for label in undone if label in done] != [label for label in done[::-1] if label in undone]:
        yield f"has done {done}, and undone them in the order {undone}"


def _step(status, effects, is_recorded):
    """Judge the effects of one step and of its undo."""
    call, ops = effects[0].call, [effect.op for effect in effects]
    if status == "succeed" and "undo" in ops:
        yield "has succeeded, and has undone"
    must_undo = status == "failed" and call.step.has_undo
    if call.step.how not in PLAIN:
        if ops != ["do", "undo"][: 1 + must_undo]:
            yield f"is {status}, and the barrier has let {ops} through for"
        return
    timely = [effect for effect in effects if not (effect.is_late and effect.op == "do")]
    if must_undo and timely and timely[-1].op != "undo":
        yield "is rolled back, and has not undone"
    if must_undo and "undo" not in ops:
        yield "is rolled back, and has never tried to undo"
    if status == "failed" and any(effect.status == "failed" and not effect.is_late for effect in effects):
        yield "was reported as rolled back before an effect of"
    # An attempt that has succeeded after its timeout gives its result too.
    results = [call.label] * (is_recorded or "do" in ops) + [None] * (not is_recorded)
    for effect in effects:
        if effect.op == "undo" and effect.result not in results:
            yield f"has given the result {effect.result} to the undo of"


def _nothing_stands(history, gid, record):
    """If `may_be_committed` is false, each effect is undone: of every run, and of the children."""
    if record.may_be_committed:
        return
    undone = {each.call.step.name for each in history.effects[gid] if each.op == "undo"}
    undone |= history.by_hand | history.lost
    for effect in history.effects[gid]:
        if effect.call.step.name not in undone:
            yield f"has may_be_committed false, but {effect.call.label} stands"
    for child in (each for each in history.programs.values() if each.parent == gid):
        ended = history.records.get(child.gid)
        has_undo = re.search(
            rf"gid='{child.gid}', how='[\w ]+', has_undo=True", repr(history.programs[gid].body)
        )
        if ended and ended.status and ended.may_be_committed and not has_undo:
            yield f"has may_be_committed false, but its child {child.gid} may have left work"


def _delivered(record, kind):
    """Return the entries of events or messages, without the copies that `continue_as_new` makes."""
    return [each for each in record.entries if each["kind"] == kind and "at" in each]


def _events(history, gid, record):
    received = [each["name"] for each in _delivered(record, "event")]
    for name in history.programs[gid].events:
        accepted_s = history.accepted.get((gid, name))
        if received.count(name) > 1 or (accepted_s and name not in received):
            yield f"has the accepted event {name} {received.count(name)} times"
        if gid in history.rewound or gid in history.reruns:
            continue
        # A node that has just started is unsure of the time, and fires timers late rather than early.
        is_punctual = not any(at_s < (accepted_s or inf) for at_s in history.restarts)
        waits = [each for each in record.entries if each["kind"] == "wait" and each["name"] == name]
        for number, wait in enumerate(waits):
            deadline_s = record.deadlines.get(wait.get("timer"))
            if deadline_s is None:
                continue
            is_early = accepted_s and accepted_s < deadline_s - ROUNDING_S
            if is_early and (gid, name, number, False) in history.waits:
                yield f"has timed out, although {name} was accepted before the deadline"
            is_late = history.sent.get((gid, name), inf) > deadline_s + history.clock_lag_s + ROUNDING_S
            if is_late and is_punctual and (gid, name, number, True) in history.waits:
                yield f"has received {name}, although it was sent after the deadline"


def _observed(history, gid, record):
    """Return what counts of each run of the function: what it did under the claim that ended the run."""
    return [history.observed[gid, generation.claim] for generation in record.generations]


def _messages(history, gid, record):
    """The messages of one name are numbers, which are sent in order from 0."""
    for name in history.programs[gid].receives:
        stored = [int(each["data"]) for each in _delivered(record, "message") if each["name"] == name]
        accepted = {key[2] for key in history.accepted if key[:2] == (gid, name)}
        if len({*stored}) < len(stored) or not accepted <= {*stored}:
            yield f"has stored the messages {stored} of {name}, and accepted {sorted(accepted)}"
        messages = (message for each in _observed(history, gid, record) for message in each.messages)
        received = [number for each, number in messages if each == name]
        if received != [*range(len(received))] and gid not in history.rewound:
            yield f"has received the messages {received} of {name}"


def _progress(history, gid, record):
    if (
        gid in history.progress
        and record.status == "succeed"
        and gid not in {*history.rewound, *history.reruns}
    ):
        last = [None]
        for each in _observed(history, gid, record):
            last = each.progress if each.progress[:1] != [None] else last + each.progress[1:]
        if history.progress[gid] not in last:
            yield f"shows the progress {history.progress[gid]} instead of {last[0]}"


_AT_THE_END = {
    "outcome": _outcome,
    "effects": _effects,
    "committed": _nothing_stands,
    "rerun": check_reruns,
    "journal": _journal,
    "event": _events,
    "message": _messages,
    "progress": _progress,
}
