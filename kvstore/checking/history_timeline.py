"""Draws a checked history as a timeline, with a lane per client and watch, and violations highlighted."""

import heapq
from collections import defaultdict
from collections.abc import Sequence
from typing import Final

from kvstore.checking.describe import OUTCOMES, answer_text, operation_text, request_text, shown
from kvstore.checking.history import Operation, Range, Watch
from kvstore.checking.revision_checker import Violation
from kvstore.checking.timeline import Fault, Kind, Span, Timeline, render
from kvstore.checking.verdict import Report

OPERATIONS_DRAWN_MAX: Final = 200_000
"""A page with this many calls is about 40 MB. If there are more, only those around the first violation are
drawn."""
TRUNCATION_THRESHOLD: Final = 20_000
TRUNCATED_CHARACTERS: Final = 120
VIOLATIONS_SHOWN: Final = 20

_KINDS: Final[dict[str, Kind]] = {"ok": "ok", "fail": "refused", "info": "unknown"}
_SUMMARIES: Final = {
    "correct": "All responses are consistent with one ordering of the calls; no acknowledged write was lost.",
    "wrong": "No linearizable, durable store could have returned these responses.",
    "not decided": "No violation was found, but a check did not finish, so the result is inconclusive.",
}


def draw(report: Report, name: str) -> str:
    """Return the page for `report`. `name` is the history's file name."""
    drawn, hint = _select_operations(report)
    lanes, lane_by_process = _lanes(drawn)
    characters_max = TRUNCATED_CHARACTERS if len(drawn) > TRUNCATION_THRESHOLD else None
    spans = [_span(op, lane_by_process[op.process], characters_max) for op in drawn]
    positions = {(op.id, op.call_ns): number for number, op in enumerate(drawn)}
    origin_ns = min((op.call_ns for op in report.history.operations), default=0)
    faults = [
        Fault(
            violation.kind,
            shown(violation.text),
            [positions[call] for op in violation.operations if (call := (op.id, op.call_ns)) in positions],
            [operation_text(op, origin_ns) for op in violation.operations],
            _gap_interval(violation, origin_ns),
        )
        for violation in report.violations[:VIOLATIONS_SHOWN]
    ]
    if len(report.violations) > VIOLATIONS_SHOWN:
        hint += f" The first {VIOLATIONS_SHOWN} of {len(report.violations)} violations are shown."
    hint = f"{hint} {report.hint}"
    timeline = Timeline(
        f"History {shown(name, 120)}",
        report.status,
        _SUMMARIES[report.status],
        _facts(report),
        lanes,
        spans,
        report.history.marks,
        faults,
        report.checks,
        hint.strip(),
    )
    return render(timeline)


def _gap_interval(violation: Violation, origin_ns: int) -> tuple[int, int] | None:
    """Return the period in which an unexplained revision was created: between the surrounding calls, or
    before the first call."""
    if violation.kind != "gap" or not violation.operations:
        return None
    start_ns = violation.operations[0].call_ns if len(violation.operations) > 1 else origin_ns
    end_ns = _end_ns(violation.operations[-1])
    return min(start_ns, end_ns), max(start_ns, end_ns)


def _facts(report: Report) -> list[tuple[str, str]]:
    operations = report.history.operations
    counts = [(OUTCOMES[outcome], report.history.count(outcome)) for outcome in ("ok", "fail", "info")]
    facts = [("calls", len(operations)), *counts, ("clients", len({op.process for op in operations}))]
    times = [op.call_ns for op in operations]
    ends = [op.return_ns for op in operations if op.return_ns is not None]
    duration_s = (max((*times, *ends), default=0) - min(times, default=0)) / 1e9
    return [*((name, f"{count:,}") for name, count in facts), ("seconds", f"{duration_s:.1f}")]


def _select_operations(report: Report) -> tuple[list[Operation], str]:
    history = report.history
    operations = sorted((*history.operations, *history.replies), key=lambda op: op.call_ns)
    if len(operations) <= OPERATIONS_DRAWN_MAX:
        return operations, ""
    marked = [op.call_ns for violation in report.violations for op in violation.operations]
    around = next((i for i, op in enumerate(operations) if marked and op.call_ns >= marked[0]), 0)
    start = max(0, min(around - OPERATIONS_DRAWN_MAX // 2, len(operations) - OPERATIONS_DRAWN_MAX))
    hint = f"{OPERATIONS_DRAWN_MAX:,} of {len(operations):,} calls are drawn, starting at call {start + 1:,}."
    return operations[start : start + OPERATIONS_DRAWN_MAX], hint


def _end_ns(operation: Operation) -> int:
    """Return the end of a call's span. For an unknown outcome, this is when the caller gave up."""
    end_ns = operation.return_ns if operation.return_ns is not None else operation.gave_up_ns
    return max(operation.call_ns, end_ns if end_ns is not None else operation.call_ns)


def _lanes(operations: Sequence[Operation]) -> tuple[list[str], dict[int, int]]:
    """Return the lane names and each client's lane. A client takes a new process id after an unknown outcome,
    so a process that starts after another ends reuses its lane. Without this reuse, a long run would have
    thousands of lanes."""
    first: dict[int, int] = {}
    last: dict[int, int] = {}
    nodes: dict[int, set[str]] = defaultdict(set)
    for op in operations:
        first[op.process] = min(first.get(op.process, op.call_ns), op.call_ns)
        last[op.process] = max(last.get(op.process, op.call_ns), _end_ns(op))
        nodes[op.process].add(op.node)
    watches = {op.process for op in operations if isinstance(op.request, Watch)}
    # If each client uses a single member, order the lanes by member and name them after it.
    is_pinned = all(len(used) == 1 for process, used in nodes.items() if process not in watches)
    group = {
        process: (process in watches, min(used) if is_pinned and process not in watches else "")
        for process, used in nodes.items()
    }
    free: dict[tuple[bool, str], list[tuple[int, int]]] = defaultdict(list)
    owners: list[tuple[tuple[bool, str], list[int]]] = []
    lane_by_process: dict[int, int] = {}
    for process in sorted(first, key=lambda process: (group[process], first[process], process)):
        idle = free[group[process]]
        if idle and idle[0][0] < first[process]:
            _, lane = heapq.heappop(idle)
            owners[lane][1].append(process)
        else:
            lane = len(owners)
            owners.append((group[process], [process]))
        lane_by_process[process] = lane
        heapq.heappush(idle, (last[process], lane))
    order = sorted(range(len(owners)), key=lambda lane: (owners[lane][0], min(owners[lane][1])))
    positions = {lane: number for number, lane in enumerate(order)}
    lanes = [_lane_name(*owners[lane]) for lane in order]
    return lanes, {process: positions[lane] for process, lane in lane_by_process.items()}


def _lane_name(group: tuple[bool, str], processes: Sequence[int]) -> str:
    is_watch, node = group
    ids = ", ".join(map(str, processes[:3])) + (", ..." if len(processes) > 3 else "")
    if is_watch:
        return f"watch{'es' if len(processes) > 1 else ''} {ids}"
    return f"{shown(node, 20) + ', ' if node else ''}client{'s' if len(processes) > 1 else ''} {ids}"


def _span(operation: Operation, lane: int, characters_max: int | None) -> Span:
    request, response = request_text(operation.request), answer_text(operation)
    if characters_max is not None:
        request, response = shown(request, characters_max), shown(response, characters_max)
    is_watch = isinstance(operation.request, Watch)
    labels = [] if is_watch else [f"client {operation.process}"]
    labels += [shown(operation.node, 40)] if operation.node else []
    outcome = "received" if is_watch else OUTCOMES[operation.outcome]
    return Span(
        lane,
        operation.call_ns,
        _end_ns(operation),
        _KINDS[operation.outcome],
        f"#{operation.id} {outcome} ({', '.join(labels)})" if labels else f"#{operation.id} {outcome}",
        f"{request}\n{response}",
        is_watch or isinstance(operation.request, Range),
    )
