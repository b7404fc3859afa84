"""Renders a recording as one self-contained, script-free HTML file with light and dark themes.

Text such as errors and names is untrusted, so everything is escaped, and the page's
Content-Security-Policy forbids loading or running anything.
"""

import re
from html import escape
from typing import Final

from quorumlog_cli.cluster.record import PROGRAM
from quorumlog_cli.demo.picture import as_svg
from quorumlog_cli.demo.record import ErrorGroup, Figure, Outcome, Recording, Section, Table, group_errors
from quorumlog_cli.demo.style import STYLE

APPLIED: Final[dict[Outcome, str]] = {
    "acknowledged": "yes",
    "degraded": "yes",
    "unmet": "yes: a majority has it",
    "refused": "no",
    "unknown": "unknown",
    "unreached": "no: it was not sent",
}
ERRORS_SHOWN = 24
LEGEND: Final = (
    ("acknowledged", '<rect x="1" y="2" width="12" height="10" class="acknowledged"/>', "acknowledged"),
    (
        "degraded",
        '<rect x="1" y="2" width="12" height="10" class="degraded"/>',
        "acknowledged by a majority; the answer says that the policy is not met",
    ),
    (
        "unmet",
        '<g class="unmet"><line x1="0" y1="7" x2="12" y2="7" class="wait"/>'
        '<path d="M11 7l4.5 -4.5l4.5 4.5l-4.5 4.5z" class="sign full"/></g>',
        "committed, but answered with an error: the policy is not met",
    ),
    (
        "refused",
        '<g class="refused"><line x1="0" y1="7" x2="16" y2="7" class="wait"/>'
        '<path d="M12.5 3.5l7 7m0 -7l-7 7" class="sign"/></g>',
        "refused: certainly not applied",
    ),
    (
        "unknown",
        '<g class="unknown"><line x1="0" y1="7" x2="12" y2="7" class="wait"/>'
        '<circle cx="16" cy="7" r="3.6" class="sign ring"/></g>',
        "unknown: it may have happened, or may still happen",
    ),
    (
        "unreached",
        '<g class="unreached"><circle cx="4" cy="7" r="1.6" class="sign"/>'
        '<circle cx="12" cy="7" r="1.6" class="sign"/></g>',
        "connection failed",
    ),
)


def page_head(title: str, style: str) -> str:
    """Return the beginning of a self-contained page, up to and including `<body>`."""
    return f"""\
<!doctype html>
<html lang="en">
<head>
<meta charset="utf-8">
<meta http-equiv="Content-Security-Policy" content="default-src 'none'; style-src 'unsafe-inline'">
<meta name="viewport" content="width=device-width, initial-scale=1">
<meta name="color-scheme" content="light dark">
<title>{escape(title)} - quorumlog</title>
<style>{style}</style>
</head>
<body>"""


def as_html(recording: Recording) -> str:
    title = escape(recording.title)
    verdict = "as promised" if recording.passed else "NOT as promised"
    return "\n".join(
        [
            page_head(recording.title, STYLE),
            "<header>",
            f'<p class="eyebrow">quorumlog demo {escape(recording.name)} '
            f'<span class="verdict {"good" if recording.passed else "bad"}">{verdict}</span></p>',
            f"<h1>{title}</h1>",
            f'<p class="headline">{_prose(recording.headline)}</p>',
            "</header>",
            "<main>",
            _figures(recording.figures),
            _picture(recording),
            _answers(recording),
            *(_section(section) for section in recording.sections),
            "</main>",
            f"<footer><p>{escape(recording.conditions)}</p>"
            f"<p>Made by <code>{PROGRAM} demo {escape(recording.name)}</code>; run it again for "
            "your own figures.</p></footer>",
            "</body>",
            "</html>",
            "",
        ]
    )


def _figures(figures: list[Figure]) -> str:
    tiles = "".join(
        f"<li><strong>{escape(figure.value)}</strong><span>{_prose(figure.text)}</span></li>"
        for figure in figures
    )
    return f'<ul class="figures">{tiles}</ul>'


def _picture(recording: Recording) -> str:
    shown = {answer.outcome for answer in recording.answers}
    legend = "".join(
        f'<li><svg viewBox="0 0 22 14" width="22" height="14" aria-hidden="true">{sign}</svg>'
        f"{escape(label)}</li>"
        for outcome, sign, label in LEGEND
        if outcome in shown
    )
    return (
        f'<figure><ul class="legend">{legend}</ul>'
        f'<div class="scroll">{as_svg(recording)}</div>'
        "<figcaption>One lane for each node, showing the responses that its clients received. Taller "
        "columns mean more acknowledged writes. A line shows how long a client waited for an error. Local "
        "reads are serializable: on request, they use only that node's state, which may be stale. The other "
        "reads are linearizable.</figcaption></figure>"
    )


def _answers(recording: Recording) -> str:
    rows = []
    for line in group_errors(recording.answers)[:ERRORS_SHOWN]:
        rows.append(
            "<tr>"
            f"<td>{escape(', '.join(line.nodes))}</td><td>{escape(line.kind)}</td>"
            f'<td class="{line.outcome}-text">{escape(line.outcome)}</td>'
            f"<td>{_quoted(line)}</td>"
            f"<td>{escape(APPLIED[line.outcome]) if line.kind == 'write' else '-'}</td>"
            f'<td class="number">{line.times:,}</td>'
            f'<td class="number">{line.median_s:.2f} s</td><td class="number">{line.longest_s:.2f} s</td>'
            "</tr>"
        )
    if not rows:
        return "<section><h2>Errors</h2><p>None.</p></section>"
    head = ("nodes", "request", "outcome", "error", "applied?", "count", "median wait", "longest wait")
    return (
        "<section><h2>Errors, word for word</h2>"
        f'<div class="scroll"><table class="words"><thead><tr>{_cells("th", head)}</tr></thead>'
        f"<tbody>{''.join(rows)}</tbody></table></div></section>"
    )


def _quoted(group: ErrorGroup) -> str:
    message = escape(group.message)
    return message if group.outcome == "unreached" else f"<q>{message}</q>"


def _section(section: Section) -> str:
    paragraphs = "".join(f"<p>{_prose(text)}</p>" for text in section.paragraphs)
    points = "".join(f"<dt>{escape(word)}</dt><dd>{_prose(text)}</dd>" for word, text in section.points)
    points = f"<dl>{points}</dl>" if points else ""
    return f"<section><h2>{escape(section.title)}</h2>{paragraphs}{points}{_table(section.table)}</section>"


def _table(table: Table | None) -> str:
    if table is None:
        return ""
    rows = "".join(f"<tr>{_cells('td', row)}</tr>" for row in table.rows)
    return (
        f'<div class="scroll"><table><thead><tr>{_cells("th", table.head)}</tr></thead>'
        f"<tbody>{rows}</tbody></table></div>"
    )


def _cells(name: str, texts: tuple[str, ...]) -> str:
    """Format the cells of a table. Command lines get their own font."""
    return "".join(
        f"<{name}><code>{escape(text)}</code></{name}>"
        if text.startswith(("./", "quorumlog ", "export ", "unset "))
        else f"<{name}>{_prose(text)}</{name}>"
        for text in texts
    )


def _prose(text: str) -> str:
    """Escape `text` for HTML, and show the parts in backticks as code."""
    return re.sub("`([^`]+)`", r"<code>\1</code>", escape(text))
