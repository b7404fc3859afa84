"""Draws the timeline of a recording as one SVG: the responses to each node's clients over time.

From top to bottom, it shows the events, the nodes that considered themselves leader, labelled periods, and a
lane for each node. A lane has three tracks: writes (as a histogram of acknowledgements), linearizable reads,
and serializable reads. A failed call is drawn as a line whose length is the time that its client waited.
Outcomes differ in shape as well as colour, and the palette is colour-blind safe (after Okabe and Ito). The
page defines the colours; this module uses only CSS class names.
"""

import math
from collections.abc import Iterable, Sequence
from html import escape
from typing import Final, NamedTuple

from quorumlog_cli.demo.record import KINDS, CallRecord, Cut, Kind, Recording, leaderships

WIDTH: Final = 1200
LEFT: Final = 138
RIGHT: Final = 26
ROW: Final = 20
"""The height of a line of labels, or of a bar with text."""
LANE_GAP: Final = 26
TRACKS: Final[dict[Kind, tuple[float, float]]] = {"write": (0, 30), "read": (34, 9), "stale read": (47, 9)}
"""The offset of each track in its lane, and its height."""
LANE: Final = 56
BINS_WRITE: Final = 130
BINS_READ: Final = 60
"""The number of read bins across the full width. Read tracks show only whether a bin has any reads."""
CHAR_PX: Final = 7.0
"""The approximate width of a character in a label."""
MARKER_SPACING: Final = 9.0
SUCCESS_OUTCOMES: Final = ("acknowledged", "degraded")
TRACK_NAMES: Final[dict[Kind, str]] = {
    "write": "writes",
    "read": "reads",
    "stale read": "local reads (opt-in)",
}


class Scale(NamedTuple):
    """Converts seconds to pixels."""

    end_s: float

    def __call__(self, at_s: float) -> float:
        share = min(max(at_s / self.end_s, 0.0), 1.0)
        return LEFT + share * (WIDTH - LEFT - RIGHT)


def as_svg(recording: Recording) -> str:
    """Return the picture as an element for a page. The page must define the colours of its classes."""
    x = Scale(max(recording.end_s, 0.001))
    parts: list[str] = []
    flags, y = _draw_event_labels(recording, x)
    leaders, y = _draw_leaders(recording, x, y + 10)
    policy, y = _draw_policy(recording, x, y)
    spans, y = _draw_spans(recording, x, y + 8)
    lanes_y = y + LANE_GAP
    bottom = lanes_y + len(recording.nodes) * (LANE + LANE_GAP) - LANE_GAP + 12
    height = bottom + 34
    parts += _draw_axis(x, lanes_y - LANE_GAP, bottom)
    for number, node in enumerate(recording.nodes):
        parts += _draw_lane(recording, node, x, lanes_y + number * (LANE + LANE_GAP))
    for cut in recording.cuts:
        parts += _draw_partition(recording, cut, x, lanes_y)
    for moment, top in zip(recording.moments, _event_label_rows(recording, x)[0], strict=True):
        kind = "fault" if moment.is_fault else "step"
        parts.append(_line(x(moment.at_s), 8 + top * ROW, x(moment.at_s), bottom, f"moment {kind}"))
    title = escape(recording.title)
    return "\n".join(
        [
            f'<svg viewBox="0 0 {WIDTH} {height:.0f}" role="img" aria-label="Timeline: {title}">',
            '<defs><pattern id="hatch" width="7" height="7" patternUnits="userSpaceOnUse" '
            'patternTransform="rotate(45)"><line y2="7" class="hatch"/></pattern></defs>',
            *parts,
            *flags,
            *leaders,
            *policy,
            *spans,
            "</svg>",
        ]
    )


# --- the rows above the lanes -------------------------------------------------------------------------------


def _event_label_rows(recording: Recording, x: Scale) -> tuple[list[int], int]:
    """Return a row for the label of each moment, so that no two overlap, and the number of rows."""
    ends = [(_label_left(moment.text, x(moment.at_s)), moment.text) for moment in recording.moments]
    return _assign_rows([(begin, begin + len(text) * CHAR_PX + 14) for begin, text in ends])


def _label_left(text: str, at: float) -> float:
    """Return a label's left edge: to the right of its line, or to the left if it would not fit."""
    return at + 6 if at + 6 + len(text) * CHAR_PX < WIDTH else at - 6 - len(text) * CHAR_PX


def _assign_rows(intervals: Sequence[tuple[float, float]]) -> tuple[list[int], int]:
    """Return the first free row for each interval, and the number of rows."""
    ends: list[float] = []
    rows = []
    for begin, end in intervals:
        row = next((i for i, taken in enumerate(ends) if taken <= begin), len(ends))
        ends[row : row + 1] = [end]
        rows.append(row)
    return rows, len(ends)


def _draw_event_labels(recording: Recording, x: Scale) -> tuple[list[str], float]:
    rows, count = _event_label_rows(recording, x)
    parts = []
    for moment, row in zip(recording.moments, rows, strict=True):
        at, y = x(moment.at_s), 18 + row * ROW
        kind = "fault" if moment.is_fault else "step"
        is_left = _label_left(moment.text, at) < at
        parts.append(_text(at - 6 if is_left else at + 6, y, moment.text, f"flag {kind}", is_end=is_left))
        parts.append(f'<circle cx="{at:.1f}" cy="{y - 4}" r="3.5" class="dot {kind}"/>')
    return parts, 8.0 + count * ROW


def _draw_leaders(recording: Recording, x: Scale, y: float) -> tuple[list[str], float]:
    """Draw a bar for each leader. Overlapping leaderships get separate rows."""
    periods = sorted(leaderships(recording.samples), key=lambda period: period.begin_s)
    rows, count = _assign_rows([(period.begin_s, period.end_s) for period in periods])
    parts = [_text(LEFT - 12, y + 14, "leader", "side", is_end=True)]
    for period, row in zip(periods, rows, strict=True):
        left, right, top = x(period.begin_s), x(period.end_s), y + row * (ROW + 2)
        label = f"{period.node} leads, term {period.term}"
        is_inside = right - left > len(label) * CHAR_PX + 12
        parts.append(
            f'<rect x="{left:.1f}" y="{top:.1f}" width="{max(right - left, 2):.1f}" height="{ROW - 2}" '
            f'rx="3" class="leadership"><title>{escape(label)}</title></rect>'
        )
        parts.append(_text(left + 7 if is_inside else right + 6, top + 13, label, "leadership-text"))
    return parts, y + max(count, 1) * (ROW + 2)


def _draw_policy(recording: Recording, x: Scale, y: float) -> tuple[list[str], float]:
    if not recording.policy:
        return [], y
    parts = [_text(LEFT - 12, y + 14, "ack policy", "side", is_end=True)]
    for span in recording.policy:
        left, right = x(span.begin_s), x(span.end_s)
        parts.append(
            f'<rect x="{left:.1f}" y="{y:.1f}" width="{max(right - left - 2, 2):.1f}" height="{ROW - 2}" '
            f'rx="3" class="state {escape(span.text)}"><title>{escape(span.text)}</title></rect>'
        )
        if right - left > len(span.text) * CHAR_PX + 10:
            parts.append(_text(left + 7, y + 13, span.text, "state-text"))
    return parts, y + ROW + 2


def _draw_spans(recording: Recording, x: Scale, y: float) -> tuple[list[str], float]:
    intervals = []
    for span in recording.spans:
        left, right = x(span.begin_s), x(span.end_s)
        intervals.append(
            (left, max(right, _span_label_left(left, right, span.text) + len(span.text) * CHAR_PX))
        )
    rows, count = _assign_rows(intervals)
    parts = []
    for span, row in zip(recording.spans, rows, strict=True):
        left, right, top = x(span.begin_s), x(span.end_s), y + row * ROW + 12
        at = _span_label_left(left, right, span.text)
        parts.append(f'<path d="M{left:.1f} {top - 5:.1f}v10m0 -5H{right:.1f}m0 -5v10" class="bracket"/>')
        width = len(span.text) * CHAR_PX + 10
        if at < right:
            parts.append(
                f'<rect x="{at - 5:.1f}" y="{top - 8:.1f}" width="{width:.1f}" height="16" class="paper"/>'
            )
        parts.append(_text(at, top + 4, span.text, "span"))
    return parts, y + count * ROW + (4 if count else 0)


def _span_label_left(left: float, right: float, text: str) -> float:
    """Return a label's left edge: centred in the bracket, or beside it if it does not fit."""
    width = len(text) * CHAR_PX + 10
    if right - left > width + 16:
        return (left + right - width) / 2 + 5
    if right + 8 + width < WIDTH:
        return right + 8
    return left - 3 - width


# --- lanes --------------------------------------------------------------------------------------------------


def _draw_lane(recording: Recording, node: str, x: Scale, y: float) -> list[str]:
    parts = [_text(16, y + 24, node, "node")]
    for absence in recording.absences:
        if absence.node == node:
            left, right = x(absence.begin_s), x(absence.end_s)
            parts.append(
                f'<rect x="{left:.1f}" y="{y - 3:.1f}" width="{right - left:.1f}" height="{LANE + 6}" '
                'fill="url(#hatch)"/>'
            )
            parts.append(_text(left + 6, y - 8, f"{node}: process down", "side-name"))
    node_answers = [answer for answer in recording.answers if answer.node == node]
    full_count = _full_column_count(recording)
    for kind in KINDS:
        offset, height = TRACKS[kind]
        top = y + offset
        parts.append(_text(LEFT - 12, top + height / 2 + 4, TRACK_NAMES[kind], "track-name", is_end=True))
        parts.append(
            f'<rect x="{LEFT}" y="{top:.1f}" width="{WIDTH - LEFT - RIGHT}" height="{height}" class="track"/>'
        )
        answers = [answer for answer in node_answers if answer.kind == kind]
        done_s = [answer.end_s for answer in answers if answer.outcome == "acknowledged"]
        if kind == "write":
            degraded_s = [answer.end_s for answer in answers if answer.outcome == "degraded"]
            for outcome, times_s in (("acknowledged", done_s), ("degraded", degraded_s)):
                parts.append(_columns(times_s, x, top, height, BINS_WRITE, full_count, outcome))
        else:
            parts.append(_columns(done_s, x, top, height, BINS_READ, 1, "acknowledged"))
        parts += _draw_failures(answers, x, top + height / 2)
    return parts


def _count_per_bin(times_s: Iterable[float], end_s: float, bins: int) -> list[int]:
    counts = [0] * bins
    for time_s in times_s:
        counts[min(int(time_s / end_s * bins), bins - 1)] += 1
    return counts


def _full_column_count(recording: Recording) -> float:
    """Return the number of acknowledged writes that fills a column: the 99th percentile over all bins."""
    counts = []
    for node in recording.nodes:
        done_s = [
            answer.end_s
            for answer in recording.answers
            if answer.node == node and answer.kind == "write" and answer.outcome in SUCCESS_OUTCOMES
        ]
        counts += _count_per_bin(done_s, max(recording.end_s, 0.001), BINS_WRITE)
    counts.sort()
    return float(max(counts[int(len(counts) * 0.99)], 1)) if counts else 1.0


def _columns(
    times_s: Sequence[float], x: Scale, top: float, height: float, bins: int, full_count: float, name: str
) -> str:
    """Draw all columns as one path, since hundreds of elements would render slowly."""
    steps = []
    width = (WIDTH - LEFT - RIGHT) / bins
    for number, count in enumerate(_count_per_bin(times_s, x.end_s, bins)):
        if count:
            bar = height * min(count / full_count, 1.0)
            steps.append(
                f"M{LEFT + number * width:.1f} {top + height:.1f}v{-bar:.1f}h{width + 0.15:.2f}v{bar:.1f}z"
            )
    return f'<path d="{"".join(steps)}" class="{name}"/>' if steps or name == "acknowledged" else ""


def _draw_failures(answers: Iterable[CallRecord], x: Scale, y: float) -> list[str]:
    """Draw a line for each wait, with a cross at its end for a refusal, or a ring for an unknown outcome."""
    parts = []
    last = -math.inf
    for answer in answers:
        if answer.outcome in SUCCESS_OUTCOMES:
            continue
        left, right = x(answer.begin_s), x(answer.end_s)
        summary = (
            f"{answer.node}, {answer.kind}: {answer.outcome} after {answer.end_s - answer.begin_s:.2f} s"
        )
        title = f"<title>{escape(f'{summary}. {answer.message}')}</title>"
        marker = ""
        if right - last >= MARKER_SPACING:
            last = right
            marker = _marker(answer, right, y)
        wait = _line(left, y, right, y, "wait") if answer.outcome != "unreached" else ""
        if wait or marker:
            parts.append(f'<g class="{answer.outcome}">{title}{wait}{marker}</g>')
    return parts


def _marker(answer: CallRecord, at: float, y: float) -> str:
    if answer.outcome == "refused":
        return f'<path d="M{at - 3.5:.1f} {y - 3.5:.1f}l7 7m0 -7l-7 7" class="sign"/>'
    if answer.outcome == "unmet":
        return f'<path d="M{at - 4.5:.1f} {y:.1f}l4.5 -4.5l4.5 4.5l-4.5 4.5z" class="sign full"/>'
    if answer.outcome == "unknown":
        return f'<circle cx="{at:.1f}" cy="{y:.1f}" r="3.6" class="sign ring"/>'
    return f'<circle cx="{at:.1f}" cy="{y:.1f}" r="1.3" class="sign"/>'


def _draw_partition(recording: Recording, cut: Cut, x: Scale, lanes_y: float) -> list[str]:
    """Label the two sides. If their lanes are adjacent, also draw the cut between them."""
    left, right = x(cut.begin_s), x(cut.end_s)
    parts = []
    for side in cut.sides:
        numbers = [recording.nodes.index(node) for node in side]
        top = lanes_y + min(numbers) * (LANE + LANE_GAP)
        is_majority = 2 * len(side) > len(recording.nodes)
        label = f"{len(side)} of {len(recording.nodes)}: {'a majority' if is_majority else 'no majority'}"
        parts.append(_text(left + 8, top - 8, label, "side-name"))
        if min(numbers) > 0 and numbers == list(range(min(numbers), min(numbers) + len(side))):
            y = top - LANE_GAP / 2 - 9
            parts.append(_line(left, y, right, y, "cut"))
    return parts


def _draw_axis(x: Scale, top: float, bottom: float) -> list[str]:
    step = next(step for step in (1, 2, 5, 10, 20, 60) if x.end_s / step <= 24 or step == 60)
    parts = []
    for second in range(0, int(x.end_s) + 1, step):
        at = x(second)
        parts.append(_line(at, top, at, bottom, "grid"))
        parts.append(_text(at, bottom + 16, f"{second} s" if second else "0", "tick", is_middle=True))
    return parts


def _line(x1: float, y1: float, x2: float, y2: float, name: str) -> str:
    return f'<line x1="{x1:.1f}" y1="{y1:.1f}" x2="{x2:.1f}" y2="{y2:.1f}" class="{name}"/>'


def _text(x: float, y: float, text: str, css: str, *, is_end: bool = False, is_middle: bool = False) -> str:
    anchor = ' text-anchor="end"' if is_end else ' text-anchor="middle"' if is_middle else ""
    return f'<text x="{x:.1f}" y="{y:.1f}" class="{css}"{anchor}>{escape(text)}</text>'
