"""Suggests the intended command for a typo, or for the name that another tool uses."""

from collections.abc import Collection
from typing import Final

from quorumlog._text import typos

_SYNONYMS: Final = {
    "delete": ("del", "remove"),
    "rm": ("del", "remove"),
    "remove": ("del",),
    "set": ("put",),
    "read": ("get",),
    "ls": ("list", "status"),
    "ps": ("status",),
    "up": ("start", "cluster start"),
    "down": ("stop", "cluster stop"),
    "start": ("cluster start",),
    "stop": ("cluster stop",),
    "kill": ("cluster kill",),
    "transaction": ("txn",),
    "compaction": ("compact",),
    "endpoint": ("status",),
    "health": ("status",),
    "alarm": ("doctor",),
    "auth": ("manual security",),
    "user": ("manual security",),
    "role": ("manual security",),
    "backup": ("snapshot save",),
    "restore": ("snapshot restore",),
}
"""Names that other tools use for our commands, and that fuzzy matching would not find."""


def did_you_mean(word: str, words: Collection[str]) -> str:
    """Return ": did you mean ...?" with the command that `word` stands for, or "" if there is none."""
    for command in _SYNONYMS.get(word.lower(), ()):
        if command.partition(" ")[0] in words:
            return f": did you mean '{command}'?"
    return typos.did_you_mean(word, words)
