"""Detection of typographic dashes, quotes and spaces introduced by autocorrection and web pages.

Word processors, chat programs and phones turn `--prefix` into `—prefix`, and `"old"` into `“old”`. Text
copied from a page contains no-break spaces, which a shell does not split on. All of these are valid in a key
or value, so they can silently change a request: `del user/ —prefix` would delete every key from "user/" up to
"—prefix".
"""

import re
from typing import Final

_DASH: Final = "[-\u2010-\u2015\u2212\ufe58\ufe63\uff0d]"
_NO_BREAK: Final = "[\u00a0\u2007\u202f\u200b\u2060\ufeff]"
_OPTION: Final = rf"{_NO_BREAK}*{_DASH}+(?P<name>[A-Za-z][A-Za-z0-9-]*)(?P<value>=.*)?"
_NO_BREAK_BEFORE_OPTION: Final = rf"{_NO_BREAK}+(?=--[a-z])"

_QUOTE: Final = "\u2018-\u201f\u2039\u203a\u00ab\u00bb\u2032\u2033\uff02\uff07"
_QUOTED: Final = rf"[{_QUOTE}]+([^{_QUOTE}]*)"


def intended_option(argument: str) -> str | None:
    """Return the option that `argument` was before autocorrection changed its dashes or spaces, if any.

    `argument` must not start with a hyphen.
    """
    if argument.isascii():  # spares most commands the cost of compiling the patterns
        return None
    match = re.fullmatch(_OPTION, argument, re.DOTALL)
    if match is not None:
        dashes = "-" if len(match["name"]) == 1 else "--"
        return f"{dashes}{match['name']}{match['value'] or ''}"
    plain = re.sub(_NO_BREAK_BEFORE_OPTION, " ", argument)
    return plain if plain != argument else None


def intended_quoting(text: str) -> str | None:
    """If `text` starts with a typographic quote, return the quoted part in straight quotes, else None."""
    match = None if text.isascii() else re.match(_QUOTED, text)
    return match and f'"{match[1]}"'
