"""Turn help texts and docstrings into Markdown."""

import re
import textwrap
from collections.abc import Iterable, Iterator
from typing import Final

WIDTH: Final = 110

_CODE = re.compile(
    r"""`[^`]*`                                              # already marked
    | (?<![\w-]) --?[a-z][\w-]* (?:\ [A-Z]{2,}\b)?           # an option, with the name of its value
    | [\w$]* (?:[_$]|://) [\w$/:,.-]* (?:[\w/*]|\.\.\.)      # a variable, an identifier or a URL
    """,
    re.VERBOSE,
)
_INDENTED = re.compile(r"((?:^  .*\n(?:\n(?=  ))?)+)", re.MULTILINE)
_NO_BREAK: Final = "\N{NO-BREAK SPACE}"


def paragraph(text: str, *, is_item: bool = False) -> str:
    """Return wrapped prose, with options, variables and URLs as code."""
    text = _CODE.sub(lambda found: f"`{found[0].strip('`')}`".replace(" ", _NO_BREAK), " ".join(text.split()))
    text = re.sub(r" (?=[-+*>] |1\. )", _NO_BREAK, text)  # at the start of a line, these would be markup
    return textwrap.fill(
        text,
        WIDTH,
        initial_indent="* " if is_item else "",
        subsequent_indent="  " if is_item else "",
        break_long_words=False,
        break_on_hyphens=False,
    ).replace(_NO_BREAK, " ")


def items(texts: Iterable[object]) -> str:
    return "\n".join(paragraph(str(text), is_item=True) for text in texts)


def code(text: str, language: str = "text") -> str:
    return f"```{language}\n{textwrap.dedent(text).strip()}\n```"


def blocks(text: str) -> Iterator[str]:
    """Yield the paragraphs of a help text, and its indented parts as code."""
    for part in _INDENTED.split(text + "\n"):
        if part.startswith("  "):
            yield code(part)
        else:
            yield from (paragraph(capitalized(each.strip())) for each in part.split("\n\n"))


def capitalized(text: str) -> str:
    return text if text.startswith(("etcd", "quorumlog")) else text[:1].upper() + text[1:]


def link(text: str, heading: str) -> str:
    anchor = re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-")
    return f"[{text}](#{anchor})"
