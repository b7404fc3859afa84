"""Renders a timeline as a self-contained HTML file, with lanes, spans and marked faults.

history_timeline.py converts a history into such a timeline.

All text is untrusted: it is escaped in the page, and the script only treats it as text. The page's
Content-Security-Policy forbids loading anything, and allows only its own script, identified by hash.
"""

import base64
import hashlib
import json
from collections.abc import Sequence
from dataclasses import dataclass, field
from html import escape
from typing import Any, Final, Literal, NamedTuple

from kvstore.checking.describe import shown
from kvstore.checking.history import Mark
from kvstore.checking.timeline_page import SCRIPT, STYLE
from kvstore.checking.verdict import Check, Status

Kind = Literal["ok", "refused", "unknown"]
KINDS: Final[tuple[Kind, ...]] = ("ok", "refused", "unknown")

_TONES: Final = {"correct": "good", "wrong": "bad", "not decided": "open"}
_POLICY: Final = (
    "default-src 'none'; script-src {script}; style-src {style}; base-uri 'none'; form-action 'none'"
)


class Span(NamedTuple):
    """An activity with a duration. Spans in one lane must not overlap."""

    lane: int
    start_ns: int
    end_ns: int
    kind: Kind
    title: str
    text: str = ""
    is_light: bool = False
    """Whether to draw the span thinner, as for a read among writes."""


class Fault(NamedTuple):
    """A fault and the indexes of the spans involved, which the page highlights."""

    kind: str
    text: str
    spans: Sequence[int]
    lines: Sequence[str] = ()
    between: tuple[int, int] | None = None
    """A period in which something is missing. The page shades it."""


@dataclass(slots=True)
class Timeline:
    title: str
    verdict: Status
    lead: str = ""
    facts: Sequence[tuple[str, str]] = ()
    """The (label, number) pairs for the tiles at the top."""
    lanes: Sequence[str] = ()
    spans: Sequence[Span] = ()
    marks: Sequence[Mark] = ()
    faults: Sequence[Fault] = field(default_factory=list)
    checks: Sequence[Check] = ()
    hint: str = ""


def render(timeline: Timeline) -> str:
    policy = _POLICY.format(script=_csp_hash(SCRIPT), style=_csp_hash(STYLE))
    return f"""<!DOCTYPE html>
<html lang="en">
<head>
<meta charset="utf-8">
<meta http-equiv="Content-Security-Policy" content="{policy}">
<meta name="viewport" content="width=device-width, initial-scale=1">
<title>{escape(timeline.title)}</title>
<style>{STYLE}</style>
</head>
<body>
<main>
<h1>{escape(timeline.title)}</h1>
<p class="lead"><span class="verdict {_TONES[timeline.verdict]}">{timeline.verdict}</span>
{escape(timeline.lead)}</p>
<dl class="facts">{_render_facts(timeline.facts)}</dl>
{_render_faults(timeline.faults)}
{_CHART}
<p class="hint">{escape(timeline.hint)}</p>
{_render_checks(timeline.checks)}
</main>
<div id="tip" hidden></div>
<script type="application/json" id="data">{_render_data(timeline)}</script>
<script>{SCRIPT}</script>
</body>
</html>
"""


_CHART: Final = """<h2>Timeline</h2>
<div class="bar">
<div class="keys">
<span class="key"><i class="ok"></i>acknowledged</span>
<span class="key"><i class="refused"></i>refused</span>
<span class="key"><i class="unknown"></i>unknown: may have been applied, or may still be</span>
<span class="key"><i class="read"></i>thin bar: a read</span>
<span class="key"><i class="hit"></i>involved in the numbered fault</span>
</div>
<span><button id="in">Zoom in</button> <button id="out">Zoom out</button>
<button id="all">Whole run</button></span>
</div>
<div class="chart">
<canvas id="overview"></canvas>
<div id="scroll"><canvas id="lanes" tabindex="0" aria-label="Calls of each client over time"></canvas>
<div id="space"></div></div>
</div>
<noscript><p class="hint">The timeline requires JavaScript.</p></noscript>
<p class="hint">Drag or use the arrow keys to pan. Ctrl+scroll, double-click or press + or - to zoom; 0
resets. Drag in the overview to select a range. Hover over a call to see its request and response.</p>"""


def _render_facts(facts: Sequence[tuple[str, str]]) -> str:
    return "".join(f"<div><dt>{escape(name)}</dt><dd>{escape(value)}</dd></div>" for name, value in facts)


def _render_faults(faults: Sequence[Fault]) -> str:
    if not faults:
        return ""
    blocks = []
    for number, fault in enumerate(faults):
        lines = "".join(f"<li>{escape(line)}</li>" for line in fault.lines)
        blocks.append(
            f'<div class="fault"><button data-fault="{number}">Show</button>'
            f"<p><b>{number + 1}. {escape(fault.kind)}</b> {escape(fault.text)}</p>"
            f"{f'<ol>{lines}</ol>' if lines else ''}</div>"
        )
    return f"<h2>What is wrong</h2>\n{''.join(blocks)}"


def _render_checks(checks: Sequence[Check]) -> str:
    if not checks:
        return ""
    rows = "".join(
        f"<tr><th>{escape(check.name)}</th>"
        f'<td class="{escape(check.status.split()[0])}">{escape(check.status)}</td>'
        f"<td>{escape(shown(check.text))}</td></tr>"
        for check in checks
    )
    return f'<h2>Checks</h2>\n<table class="notes">{rows}</table>'


def _render_data(timeline: Timeline) -> str:
    """Return the data block. Times are nanoseconds since the start of the run."""
    origin_ns = min((span.start_ns for span in timeline.spans), default=0)
    end_ns = max((span.end_ns for span in timeline.spans), default=1)
    order = sorted(range(len(timeline.spans)), key=lambda i: timeline.spans[i][:2])
    sorted_index = {old: new for new, old in enumerate(order)}
    spans = [timeline.spans[i] for i in order]
    faults: list[dict[str, Any]] = []
    for fault in timeline.faults:
        positions = sorted(sorted_index[i] for i in fault.spans if i in sorted_index)
        at_ns = max((spans[i].start_ns for i in positions), default=end_ns) - origin_ns
        entry = {"text": f"{fault.kind}: {fault.text}", "spans": positions, "at": at_ns}
        if fault.between is not None:
            low_ns, high_ns = (min(max(ns, origin_ns), end_ns) - origin_ns for ns in fault.between)
            entry.update(between=[low_ns, high_ns], at=(low_ns + high_ns) // 2)
        faults.append(entry)
    data = {
        "total": max(end_ns - origin_ns, 1),
        "lanes": [{"name": name} for name in timeline.lanes],
        "spans": {
            "kinds": KINDS,
            "lane": [span.lane for span in spans],
            "start": [span.start_ns - origin_ns for span in spans],
            "end": [span.end_ns - origin_ns for span in spans],
            "kind": [KINDS.index(span.kind) for span in spans],
            "light": [int(span.is_light) for span in spans],
            "title": [span.title for span in spans],
            "text": [span.text for span in spans],
        },
        "marks": [{"at": mark.at_ns - origin_ns, "text": _mark_text(mark)} for mark in timeline.marks],
        "faults": faults,
    }
    text = json.dumps(data, separators=(",", ":"))  # ASCII only: parsers disagree on Unicode separators
    return text.replace("<", "\\u003c").replace(">", "\\u003e").replace("&", "\\u0026")


def _mark_text(mark: Mark) -> str:
    return shown(f"{mark.node}: {mark.text}" if mark.node else mark.text, 60)


def _csp_hash(text: str) -> str:
    return f"'sha256-{base64.b64encode(hashlib.sha256(text.encode()).digest()).decode()}'"
