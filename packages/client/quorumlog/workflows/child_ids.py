"""Keeps a replay from starting a child a second time under a new id, such as one from `uuid4()`.

A call is identified by its child's id, and a deploy may add calls. So an unknown id means a new child, and is
never replaced by a recorded one. But the journal may have a start at the same place that the replay has not
asked for, of the same function. Then the replay logs a warning, and starts the child.

It halts instead if the two starts are one step or have the same arguments, and each id has a generated part
that the other id and the journal lack. Ids such as `reminder-2` or `sync-eu` therefore never halt a replay,
however a deploy or a set reorders them.
"""

from __future__ import annotations

import logging
import re
from collections import defaultdict
from collections.abc import Sequence
from functools import cached_property
from hashlib import sha256
from typing import Final

from .._protocol.entries import Entry
from ..advice import warn_once
from .signals import Halted

_GENERATED: Final = re.compile(r"[0-9A-Za-z]{16,}|[0-9a-f]{6,}|[0-9A-F]{6,}")
"""The parts of UUIDs, timestamps, random numbers and tokens."""
_REMEDY: Final = "Derive the id of a child from run.id, or take it from run.uuid()"
_REPEATED: Final = (
    "nondeterminism: it has started the workflow {recorded} here, and would now start {asked}, perhaps for"
    f" the same work. Code that asks for the recorded id first can resume it. {_REMEDY}"
)
_NEW_ID: Final = (
    "workflow %s had started %s where its replay starts %s, so both run. That is harmless if the starts have"
    f" only changed their order. {_REMEDY}"
)

logger = logging.getLogger("quorumlog.workflows")


def describe_start(gid: str, function: str, arguments: str) -> str:
    """Return what the entry of a start keeps, to recognize it under another id."""
    arguments = arguments.replace(f'"{gid}"', "")
    return f"{sha256(arguments.encode()).hexdigest()[:8]} {function}"


class ChildIds:
    """Compares the children that a replay starts with those that the journal had at the claim."""

    def __init__(self, recorded: Sequence[Entry], gid: str, arguments: str) -> None:
        """`gid` and `arguments` are those of the parent."""
        self._recorded, self._gid, self._arguments = recorded, gid, arguments
        self._starts: dict[str, Entry] = {}
        """The first start of each child."""
        self._unused: defaultdict[tuple[str, str, bool], dict[str, Entry]] = defaultdict(dict)
        """By place: those that the replay has not asked for."""
        for entry in recorded:
            is_start = entry.kind in ("call", "child", "request") and entry.type in ("start", "run")
            if is_start and not entry.undo and entry.name not in self._starts:
                self._starts[entry.name] = self._unused[_place(entry)][entry.name] = entry

    def check(self, start: Entry, parent: str) -> None:
        """Raise Halted if a start may repeat a recorded one. `parent` is the name of the calling function."""
        if recorded := self._starts.get(start.name):
            self._unused[_place(recorded)].pop(start.name, None)
            return
        function = start.data.partition(" ")[2]
        unused = self._unused.get(_place(start), {}).values()
        for other in unused:
            is_same_work = start.kind != "call" or other.data == start.data
            if is_same_work and self._is_generated(start, other) and self._is_generated(other, start):
                raise Halted(_REPEATED.format(recorded=other.name, asked=start.name))
        for other in unused:
            if other.data.partition(" ")[2] in ("", function):
                warn_once(logger, (parent, function), _NEW_ID, self._gid, other.name, start.name)

    def _is_generated(self, start: Entry, other: Entry) -> bool:
        parts = _GENERATED.findall(start.name)
        return any(part not in other.name and part not in self._recorded_text for part in parts)

    @cached_property
    def _recorded_text(self) -> str:
        results = (entry.data for entry in self._recorded if entry.kind in ("done", "event", "message"))
        text = " ".join([self._gid, self._arguments, *results])
        return f"{text} {text.replace('-', '')}"  # as in `UUID.hex`


def _place(start: Entry) -> tuple[str, str, bool]:
    """The place of a start in a step is that step's id."""
    return start.type, start.place or start.id, start.kind == "call"
