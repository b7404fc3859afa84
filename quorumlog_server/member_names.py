"""Adds the names of members to messages that know only their ids."""

import re
from collections.abc import Mapping
from typing import Final

_ID: Final = re.compile(r"(?<= )[0-9a-f]{8,16}(?![\w/-])")
"""A word that may be a member's id. One that follows a parenthesis has its name already."""


def with_names(text: str, names: Mapping[int, str]) -> str:
    """Return `text` with each id in `names` written as "n1 (5cd514e5e3730f19)"."""

    def named(word: re.Match[str]) -> str:
        name = names.get(int(word[0], 16))
        if not name or name == word[0] or text.startswith(f" ({name})", word.end()):
            return word[0]
        return f"{name} ({word[0]})"

    return _ID.sub(named, text) if names else text
