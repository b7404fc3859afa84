"""Describes the history of a workflow: its call, its waits, its steps and their failures.

These are pure functions of the coordinator's JSON and its time. See `Story` in the OpenAPI file.
"""

import json
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import datetime, timedelta
from itertools import groupby
from typing import Final

from quorumlog._text.printable import printable
from quorumlog_cli.console.format import clock, columns, duration, parse_time, short, until
from quorumlog_cli.tx.client import Json

_STEPS_HEADER: Final = ("STEP", "NAME", "STATE", "BEGUN", "TOOK", "ATTEMPTS", "RESULT")
_LISTED_MAX: Final = 10
"""The maximum number of waits, children or messages that the summary lists."""
_CELL_CHARACTERS_MAX: Final = 80
_FAILING_SHOWN_MAX: Final = 3
"""The maximum number of steps whose failures are printed. `--step` shows any other step's failures."""
_FUNCTION_STEP_TYPES: Final = ("step", "transaction", "undo")
"""The types of steps that are named after a function."""
_START_OF_MEMBER: Final = re.compile(r"[^\s,:]")


def summary(history: Json, now: datetime) -> Iterator[tuple[str, str]]:
    """Yield the lines of a workflow's summary, each as a (label, text) pair."""
    if history["function"]:
        service = f" of {short(history['service'])}" if history["service"] else ""
        yield "function", f"{short(history['function'])}{service}"
    if history["values_hidden"]:
        yield "values", "hidden by its service"
    if arguments := format_arguments(history["arguments"]):
        yield "arguments", short(arguments)
    if history["generation"]:
        yield ("continued", f"as new {_times(history['generation'])}; the steps are those of its current run")
    yield from ((name, short(history[name])) for name in ("progress", "result") if history[name])
    yield from _rows("waits for", [_wait_text(wait, now) for wait in history["waits"]], len(history["waits"]))
    yield from _rows("unreceived", [*map(_delivery_text, history["unreceived"])], history["unreceived_total"])
    if history["parent"]:
        yield "parent", _link_text(history["parent"])
    yield from _rows(
        "children", [*map(_link_text, history["children"][-_LISTED_MAX:])], history["children_total"]
    )


def _rows(label: str, texts: Sequence[str], total: int) -> Iterator[tuple[str, str]]:
    shown = texts[:_LISTED_MAX]
    yield from ((label if number == 0 else "", text) for number, text in enumerate(shown))
    if total > len(shown):
        yield (
            "",
            "and more (see -o json)" if label == "waits for" else f"and {total - len(shown)} more",
        )


def format_arguments(arguments: str | None) -> str:
    """Return `[[1], {"a": 2}]` as `1, a=2`. DTM's clients may pass arbitrary text."""
    text = arguments or "[[], {}]"
    with suppress(ValueError, RecursionError):
        match json.loads(text):
            case [list(), dict()] | [list(), dict(), dict()]:  # the third item has corrections
                positional, named = map(_split_json, _split_json(text.strip())[:2])
                pairs = zip(named[::2], named[1::2], strict=True)
                return ", ".join([*positional, *(f"{json.loads(name)}={value}" for name, value in pairs)])
    return text


def _split_json(text: str) -> list[str]:
    """Split a JSON array into its values, or an object into names and values. Each is kept verbatim,
    since parsing would round long numbers."""
    decoder, members, end = json.JSONDecoder(), [], 1
    while match := _START_OF_MEMBER.search(text, end, len(text) - 1):
        _, end = decoder.raw_decode(text, match.start())
        members.append(text[match.start() : end])
    return members


def _wait_text(wait: Json, now: datetime) -> str:
    kind, name = wait["type"], short(wait["name"] or "")
    due = until(parse_time(wait["until"]), now) if wait["until"] else ""
    if due and wait.get("may_wait_for_probe") and (late := now - parse_time(wait["until"])) > timedelta():
        due = f"which waits for a probe, or is running (due for {duration(late.total_seconds())})"
    timeout = f", which times out {due}" if due else ", without a timeout"
    texts = {
        "retry": f"the next attempt of {name}" + (due and f", {due}"),
        "step": f"{name}, which is running",
        "timer": f"the end of a sleep, {due}",
        "event": f"the event {name}".rstrip() + timeout,
        "message": f"a message {name}" + timeout,
        "lock": f"the lock on {name}"
        + (f", behind {short(', '.join(wait['behind']))}" if wait["behind"] else ""),
        "child": f"its child {name}",
        "slot": f"a slot in the queue of {name}",
        "worker": f"a worker that can run {name}",
        "operator": "an operator",
    }
    step = f"{_step_id(wait['step'], wait['op'])}: " if wait["step"] else ""
    return step + texts.get(kind, f"{printable(kind)} {name}")


def _delivery_text(delivery: Json) -> str:
    return f"{printable(delivery['type'])} {short(delivery['name'])}" + (
        f": {_cell(delivery['value'])}" if delivery["value"] else ""
    )


def _link_text(link: Json) -> str:
    summary = [link["function"], link.get("shown_status", link["status"])]
    if link["status"] == "failed" and link.get("may_be_committed"):
        summary.append("some work may be committed")
    details = ", ".join(map(printable, filter(None, summary)))
    return printable(link["gid"]) + (details and f" ({details})")


def steps(history: Json, now: datetime) -> Iterator[str]:
    """List the steps, and then the failures of the function and of the steps that matter most."""
    shown, first, total = history["steps"], history["steps_offset"], history["steps_total"]
    if shown:
        yield from columns([_STEPS_HEADER, *(_row(step, now) for step in shown)])
    elif not total:
        yield "No step has finished yet."
    if len(shown) < total:
        part = f"Steps {first + 1} to {first + len(shown)}" if shown else "None"
        yield f"{part} of {total}. Use --offset and --limit to see others."
    if history["failures"]:
        yield from ("", "The function itself raised an exception:")
        yield from _failures(history["failures"], now)
    failing = sorted((step for step in shown if step["failures"]), key=lambda step: step["state"] == "done")
    for step in failing[:_FAILING_SHOWN_MAX]:
        yield ""
        yield from _step_failures(step, now)
    if len(failing) > _FAILING_SHOWN_MAX:
        yield from ("", "Use --step to see the failed attempts of the other steps.")


def step_details(history: Json, now: datetime) -> Iterator[str]:
    """Describe a step and its compensation, in full."""
    yield from columns([_STEPS_HEADER[:-1], *(_row(step, now)[:-1] for step in history["steps"])])
    for step in history["steps"]:
        for label in ("result", "reason", "undo", "child", "worker"):
            if step[label] and step["op"] != "compensate":
                yield f"  {label:6}  {printable(step[label])}"
        if step["failures"]:
            yield ""
            yield from _step_failures(step, now)


def _row(step: Json, now: datetime) -> Sequence[str]:
    started, ended = (step[name] and parse_time(step[name]) for name in ("started", "ended"))
    name = step["name"] if step["type"] in _FUNCTION_STEP_TYPES else f"{step['type']} {step['name']}".rstrip()
    outcome = step["result"] or step["reason"] or ""
    if step["failures"] and step["state"] not in ("done", "refused"):
        outcome = _exception(step["failures"][-1])
    elif step["state"] == "waiting" and step["until"]:
        outcome = f"until {clock(parse_time(step['until']), now)}"
    return (
        _step_id(step["id"], step["op"]),
        _cell(name + (f" ({step['child']})" if step["child"] else "")),
        printable(step["state"]) + " by hand" * step["by_hand"] + ", undone" * step["undone"],
        clock(started, now) if started else "",
        duration((ended - started).total_seconds()) if started and ended else "",
        str(step["attempts"] or ""),
        _cell(outcome),
    )


def _step_id(step_id: str, op: str) -> str:
    return printable(step_id if op == "action" else f"{step_id}/{op}")


def _cell(text: str) -> str:
    return printable(text if len(text) <= _CELL_CHARACTERS_MAX else f"{text[: _CELL_CHARACTERS_MAX - 3]}...")


def _step_failures(step: Json, now: datetime) -> Iterator[str]:
    title = f"Step {_step_id(step['id'], step['op'])}, {short(step['name'])},"
    yield f"{title} has failed {_times(step['failures_total'])}:"
    yield from _failures(step["failures"], now)


def _failures(failures: Sequence[Json], now: datetime) -> Iterator[str]:
    """List failed attempts. Consecutive identical tracebacks are printed once."""
    number = 0
    for traceback, group in groupby(failures, key=lambda failure: failure["traceback"]):
        rows: list[Sequence[str]] = []
        for failure in group:
            if missing := failure["number"] - number - 1:
                rows.append((f"  -- {missing} more, not kept --",))
            number = failure["number"]
            when = clock(parse_time(failure["ended"]), now) if failure["ended"] else ""
            rows.append((f"  {number}", when, short(failure["worker"]), printable(_exception(failure))))
        yield from columns(rows)
        yield from (f"    {printable(line)}" for line in (traceback or "").splitlines())


def _exception(failure: Json) -> str:
    return ": ".join(filter(None, (failure["error"], failure["message"])))


def _times(count: int) -> str:
    return "once" if count == 1 else f"{count} times"
