"""What must hold after each write to the store, and at the end of a run."""

from collections import defaultdict

from tests.workflow_simulator.programs import LIMITED
from tests.workflow_simulator.services import PLAIN

ROUNDING_S = 0.002
"""Deadlines are stored in milliseconds."""


def check_write(simulation, gid, before):
    """Check a write that has changed the `Run` of a workflow, which was `before`."""
    history = simulation.history
    record, parent = history.records[gid], history.programs[gid].parent
    if before is None and parent and history.records[parent].status == "failed":
        history.fail("children", f"{gid} begins after its parent {parent} was rolled back")
    if record.status == "failed":
        for child in history.programs.values():
            if child.parent == gid and history.records[child.gid].run:
                history.fail("children", f"{gid} is rolled back, and its child {child.gid} has not ended")
    runs = {gid: each.run for gid, each in history.records.items() if each.run}
    running = [gid for gid, run in runs.items() if run.queue == LIMITED and run.process]
    if len(running) > simulation.at_once:
        history.fail("limit", f"{', '.join(running)} run at once")
    if before and before.process and record.run and record.run.process != before.process:
        owner = simulation.worker_ids[before.process]
        if owner.is_open and not (owner.may_lose_claims or owner.changed):
            history.fail("lease", f"{gid} is taken from {owner.name}, which is healthy")


def check_end(history):
    for gid, record in [*history.records.items()]:
        for kind, check in _AT_THE_END.items():
            for text in check(history, gid, record) if record.status else ():
                history.fail(kind, f"{gid} {text}")


def _outcome(history, gid, record):
    if record.attention:
        yield f"has ended, and needs attention: {record.attention}"
    if gid in history.cancelled and record.status != "failed":
        yield "has succeeded, although a cancel was accepted"
    if gid in history.outcomes and str(history.outcomes[gid] or "") != record.result:
        yield f"has the result {record.result or None}, but its caller got {history.outcomes[gid]}"


def _journal(history, gid, record):
    """Each step has at most one outcome, and each that is to be undone was undone."""
    outcomes = [each["id"] for each in record.journal if each["kind"] in ("done", "refused")]
    undone = [each["id"] for each in record.journal if each["kind"] == "undone"]
    if len({*outcomes}) < len(outcomes) or len({*undone}) < len(undone):
        yield "has two outcomes of one step"
    done = [each["id"] for each in record.journal if each["kind"] == "done" and each.get("undo")]
    expected = done[::-1] if record.status == "failed" else []
    if [each for each in undone if each in done] != expected:
        yield f"is {record.status}, has done {done}, and has undone {undone}"


def _effects(history, gid, record):
    if gid in history.rewound:
        return
    by_label = defaultdict(list)
    for effect in history.effects[gid]:
        by_label[effect.call.label].append(effect)
    done = [each["data"].strip('"') for each in record.journal if each["kind"] == "done"]
    done = [label for label in done if label.startswith("s")]
    for label in done:
        if not any(effect.op == "do" for effect in by_label[label]):
            yield f"has recorded {label}, which had no effect"
    for label, effects in by_label.items():
        if effects:
            yield from (f"{text} {label}" for text in _step(record.status, effects, label in done))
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
    if any(effect.status == "failed" and not effect.is_late for effect in effects):
        yield "was reported as rolled back before an effect of"
    for effect in effects:
        if effect.op == "undo" and effect.result != (call.label if is_recorded else None):
            yield f"has given the result {effect.result} to the undo of"


def _events(history, gid, record):
    received = [each["name"] for each in record.journal if each["kind"] == "event"]
    for name in history.programs[gid].events:
        accepted_s = history.accepted.get((gid, name))
        if received.count(name) > 1 or (accepted_s and name not in received):
            yield f"has the accepted event {name} {received.count(name)} times"
        if gid in history.rewound:
            continue
        waits = [each for each in record.journal if each["kind"] == "wait" and each["name"] == name]
        for number, wait in enumerate(waits):
            deadline_s = record.deadlines.get(wait.get("timer"))
            if deadline_s is None:
                continue
            is_early = accepted_s and accepted_s < deadline_s - ROUNDING_S
            if is_early and (gid, name, number, False) in history.waits:
                yield f"has timed out, although {name} was accepted before the deadline"
            is_late = history.sent.get((gid, name), deadline_s + 1) > deadline_s + ROUNDING_S
            if is_late and (gid, name, number, True) in history.waits:
                yield f"has received {name}, although it was sent after the deadline"


_AT_THE_END = {"outcome": _outcome, "effects": _effects, "journal": _journal, "event": _events}
