"""The page of `demo patterns`: a single script-free file that contains the outcomes of all faults, and
displays them for the selected fault."""

from collections.abc import Callable, Mapping, Sequence
from html import escape
from typing import Final

from quorumlog_cli.demo.commit_protocols import Fault, FaultKind
from quorumlog_cli.demo.outcomes import FAULT_TARGETS, PATTERNS, STEPS, Outcome, Parts, Pattern, Verdict
from quorumlog_cli.demo.report import page_head
from quorumlog_cli.demo.shop import SERVICES, Progress
from quorumlog_cli.demo.style import STYLE

_FAULT_VERBS: Final[Mapping[FaultKind, str]] = {"crash": "dies", "cut": "is cut off"}
_MOMENTS: Final = ("when it breaks", "during the fault", "afterwards")
ENDINGS: Final[Mapping[Verdict, str]] = {"done": "completed", "undone": "cancelled", "torn": "INCONSISTENT"}
_NOT_DONE: Final = ("nothing", "undone", "reserved", "locked")
_VERDICTS: Final[Mapping[Verdict, tuple[str, str, Callable[[Outcome], str]]]] = {
    "torn": (
        "Inconsistent",
        "bad",
        lambda run: (
            f"permanently: {services_with(run.end, 'done')} did it, "
            f"{services_with(run.end, *_NOT_DONE)} did not"
        ),
    ),
    "locked": ("Locked", "bad", lambda run: f"until the repair: {services_with(run.during, 'locked')}"),
    "half done": (
        "Half done",
        "so-so",
        lambda run: (
            f"no {services_with(run.during, *_NOT_DONE)} until the repair, then {ENDINGS[run.afterwards]}"
        ),
    ),
    "reserved": (
        "Reserved",
        "so-so",
        lambda run: f"until the repair: {services_with(run.during, 'reserved')}",
    ),
    "undone": ("Cancelled", "fine", lambda _: "the customer may order again"),
    "done": ("Done", "good", lambda _: "without waiting for the repair"),
}


_STYLE: Final = """
header, main, footer { max-width: 1900px; }
header { padding-top: 20px; }
h1 { margin-bottom: 14px; }
fieldset { display: flex; flex-wrap: wrap; align-items: center; gap: 8px; margin: 0 0 8px; padding: 0;
  border: 0; }
legend { float: left; width: 3.3em; padding: 0; font-size: 21px; font-weight: 650; }
label { padding: 5px 16px; font-size: 20px; background: var(--card); border: 1.5px solid var(--rule);
  border-radius: 99px; cursor: pointer; }
label input { position: absolute; opacity: 0; }
label:has(:checked) { color: var(--paper); background: var(--ink); border-color: var(--ink); }
label:has(:focus-visible) { outline: 3px solid var(--ok); outline-offset: 2px; }
.scene { margin: 18px 0 0; }
.scene caption { padding: 0 0 10px; text-align: left; font-size: 29px; font-weight: 650; }
.scene th, .scene td { padding: 12px 24px 12px 0; vertical-align: middle; }
.scene thead th { padding: 4px 0; font-size: 19px; }
.scene tbody th { font-size: 26px; line-height: 1.2; color: var(--ink); white-space: nowrap;
  border-bottom: 1px solid var(--rule); }
.scene small { display: block; font-size: 17px; font-weight: 400; line-height: 1.3; color: var(--soft); }
.scene td > strong { display: block; font-size: 36px; line-height: 1.1; }
.parts { display: flex; gap: 5px; margin: 0; padding: 0; list-style: none; }
.parts li { width: 122px; padding: 8px 0 9px; border: 2px solid transparent; border-radius: 8px;
  text-align: center; font-size: 16px; line-height: 1.25; }
.parts b { display: block; font-size: 23px; }
.parts i { font-style: normal; font-weight: 700; }
.parts .nothing { color: var(--soft); border: 2px dashed var(--none); }
.parts .undone { background: var(--track); border-color: var(--none); }
.parts .done { color: var(--paper); background: var(--ok); }
.parts .reserved { border-color: var(--unmet); background: var(--card); }
.parts .locked { color: var(--paper); background: var(--no); }
.parts .gone { opacity: .6; }
.bad { color: var(--no); }
.so-so { color: var(--unmet); }
.good { color: var(--ok); }
@media (max-width: 1750px) {
  header { padding-top: 10px; }
  h1 { margin-bottom: 8px; font-size: 26px; }
  legend { font-size: 15px; }
  fieldset { gap: 5px; margin-bottom: 5px; }
  label { padding: 3px 11px; font-size: 15px; }
  .scene { margin-top: 8px; }
  .scene caption { padding-bottom: 4px; font-size: 21px; }
  .scene th, .scene td { padding: 7px 14px 7px 0; }
  .scene thead th { padding: 2px 0; font-size: 14px; }
  .scene tbody th { font-size: 18px; }
  .scene small { font-size: 13px; }
  .scene td > strong { font-size: 24px; }
  .parts { gap: 4px; }
  .parts li { width: 84px; padding: 4px 0 5px; font-size: 12.5px; }
  .parts b { font-size: 16px; }
  footer { margin-top: 12px; }
}
@media (max-width: 1200px) {
  header, main, footer { padding: 0 14px; }
  legend { float: none; width: 100%; }
  .scene thead { display: none; }
  .scene :is(caption, tbody) { display: block; }
  .scene tr { display: flex; flex-direction: column; padding: 12px 0; border-bottom: 1px solid var(--rule); }
  .scene :is(tbody th, td) { padding: 3px 0; border: 0; }
  .scene td { order: 2; }
  .scene td:last-child { order: 1; }
  .scene td[data-title]::before { content: attr(data-title); font-size: 13px; color: var(--soft); }
  .parts li { flex: 1; max-width: 150px; }
}
"""


def describe_fault(fault: Fault) -> str:
    subject = f"{fault.node} service" if fault.node in SERVICES else fault.node
    return f"The {subject} {_FAULT_VERBS[fault.kind]} when {STEPS[fault.after]}"


def as_html(runs: Mapping[Fault, Sequence[Outcome]], chosen: Fault) -> str:
    """Return the whole page. It shows the chosen fault first."""
    scenes = "\n".join(_fault_table(fault, outcomes) for fault, outcomes in runs.items())
    rules = "\n".join(
        f"  body:has(#{_fault_id(fault)}:checked):has(#{_step_id(fault)}:checked)"
        f" .{_fault_id(fault)}.{_step_id(fault)} {{ display: block; }}"
        for fault in runs
    )
    style = f"{STYLE}{_STYLE}\n@supports selector(:has(a)) {{\n  .scene {{ display: none; }}\n{rules}\n}}\n"
    return f"""\
{page_head("What each pattern leaves behind", style)}
<header>
<h1>One order, six patterns. What breaks?</h1>
<form autocomplete="off">
{_choices(chosen)}
</form>
</header>
<main>
{scenes}
</main>
<footer><p>Every cell comes from a run. <b>quorumlog</b>: its own coordinator on three nodes, and its barrier
(the table that makes calls idempotent) in the services' databases; time, network and the locks of XA are
simulated. <b>model</b>: the textbook protocol, with a single coordinator. A service dies with its database.
No service rejects the order.</p></footer>
</body>
</html>
"""


def _fault_id(fault: Fault) -> str:
    return f"{fault.kind}-{fault.node}"


def _step_id(fault: Fault) -> str:
    return f"step-{fault.after}"


def _choices(chosen: Fault) -> str:
    def choice(group: str, value: str, text: str, is_chosen: bool) -> str:
        checked = " checked" if is_chosen else ""
        return f'<label><input type="radio" name="{group}" id="{value}"{checked}>{escape(text)}</label>'

    fault_choices = "\n".join(
        choice("what", _fault_id(fault), f"{node} {verb}", _fault_id(fault) == _fault_id(chosen))
        for kind, verb in _FAULT_VERBS.items()
        for node in FAULT_TARGETS
        for fault in [chosen._replace(kind=kind, node=node)]
    )
    step_choices = "\n".join(
        choice("when", f"step-{step}", text, step == chosen.after) for step, text in STEPS.items()
    )
    return "\n".join(
        f"<fieldset><legend>{legend}</legend>{choices}</fieldset>"
        for legend, choices in (("What", fault_choices), ("When", step_choices))
    )


def _fault_table(fault: Fault, outcomes: Sequence[Outcome]) -> str:
    rows = "\n".join(_row(*pair) for pair in zip(PATTERNS, outcomes, strict=True))
    head = "".join(
        f'<th scope="col">{title}</th>' for title in ("pattern", *_MOMENTS, "the worst that others saw")
    )
    return (
        f'<table class="scene {_fault_id(fault)} {_step_id(fault)}">'
        f"<caption>{escape(describe_fault(fault))}</caption>\n"
        f"<thead><tr>{head}</tr></thead>\n<tbody>{rows}</tbody></table>"
    )


def _row(pattern: Pattern, outcome: Outcome) -> str:
    tagline = f"{pattern.tagline} \N{MIDDLE DOT} {'model' if pattern.is_model else 'quorumlog'}"
    cells = "".join(
        f'<td data-title="{title}">{_parts(parts)}</td>'
        for title, parts in zip(_MOMENTS, outcome, strict=True)
    )
    headline, tone, explain = _VERDICTS[outcome.verdict]
    return (
        f'<tr><th scope="row">{escape(pattern.name)}<small>{escape(tagline)}</small></th>{cells}'
        f'<td><strong class="{tone}">{headline}</strong><small>{escape(explain(outcome))}</small></td></tr>'
    )


def _parts(parts: Parts) -> str:
    items = []
    for name, part in zip(SERVICES, parts, strict=True):
        kind: str = part.has
        label = name
        if part.trouble:
            kind, label = f"{kind} gone", f'<i title="{part.trouble}">\N{MULTIPLICATION X}</i> {name}'
        items.append(f'<li class="{kind}">{label}<b>{part.has}</b></li>')
    return f'<ul class="parts">{"".join(items)}</ul>'


def services_with(parts: Parts, *states: Progress) -> str:
    names = [name for name, part in zip(SERVICES, parts, strict=True) if part.has in states]
    return " and ".join(filter(None, (", ".join(names[:-1]), names[-1])))
