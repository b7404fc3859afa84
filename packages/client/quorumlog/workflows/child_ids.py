"""Keeps a replay from starting a child a second time under a new id, such as one from `uuid4()`.

A call is identified by its child's id, and a deploy may add calls. So an unknown id means a new child, unless
the journal has an unused start at the same place, and each of the two ids has a *generated* part: eight or
more hexadecimal digits that are neither in the other id, nor in the workflow's id, arguments, results or
messages.

    the recorded start had                 the replay
    -------------------------------------  ---------------------------------------------
    the same function and arguments        uses the recorded child, also in later calls
    another function                       starts a new child
    other arguments, or it does not say    halts
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Container, Iterable, Sequence
from functools import cached_property
from hashlib import sha256
from typing import Final

from .._protocol.entries import Entry
from .signals import Halted

_CODE: Final = re.compile("(?<![0-9a-z])[0-9a-f]{8,}(?![0-9a-z])", re.IGNORECASE)
_UNCLEAR: Final = (
    "nondeterminism: it has started the workflow {recorded} here, and would now start {asked}, perhaps for"
    " the same work. Derive the id of a child from run.id, or take it from run.uuid()"
)


def describe_start(gid: str, function: str, arguments: str) -> str:
    """Return what the entry of a start keeps, to recognize it under another id; "" if there is no need."""
    if not _CODE.search(gid):
        return ""
    arguments = arguments.replace(f'"{gid}"', "")
    return f"{sha256(arguments.encode()).hexdigest()[:8]} {function}"


class ChildIds:
    """Maps the ids that a replay generates to those of the first run."""

    def __init__(self, recorded: Sequence[Entry], inputs: Sequence[str]) -> None:
        """`inputs` are the workflow's id and its arguments."""
        self.aliases: dict[str, str] = {}
        self._replaced: dict[str, str] = {}
        """The inverse of `aliases`."""
        self._recorded, self._inputs = recorded, inputs
        self._ids: set[str] = set()
        self._starts: defaultdict[tuple[str, str], list[Entry]] = defaultdict(list)
        """By verb and place. The place of a start in a step is that step's id."""
        self._used: set[str] = set()
        for entry in recorded:
            if entry.kind in ("call", "child", "request"):
                self._ids.add(entry.name)
                self._starts[entry.type, entry.place or entry.id].append(entry)

    def resolve(self, start: Entry) -> str:
        """Return the id under which to make a start, given as the entry for it. Raises Halted."""
        gid = start.name
        if gid in self._replaced:  # it was no generated id after all
            raise Halted(_UNCLEAR.format(recorded=self._replaced[gid], asked=gid))
        if gid not in self._ids and gid not in self.aliases and (earlier := self._earlier(start)):
            self.aliases[gid], self._replaced[earlier] = earlier, gid
        self._used.add(gid := self.aliases.get(gid, gid))
        return gid

    def _earlier(self, start: Entry) -> str:
        gid, unclear, function = start.name, "", start.data.partition(" ")[2]
        for entry in self._starts.get((start.type, start.place or start.id), ()):
            if entry.name in self._used or entry.undo or (entry.kind == "call") != (start.kind == "call"):
                continue
            if self._is_generated(gid, entry.name) and self._is_generated(entry.name, gid):
                if entry.kind != "call" or entry.data == start.data:  # a step has checked its arguments
                    return entry.name
                if entry.data.partition(" ")[2] in ("", function):
                    unclear = entry.name
        if unclear:
            raise Halted(_UNCLEAR.format(recorded=unclear, asked=gid))
        return ""

    def _is_generated(self, gid: str, other: str) -> bool:
        return any(code not in self._known for code in _codes([gid]) - _codes([other]))

    @cached_property
    def _known(self) -> Container[str]:
        results = (entry.data for entry in self._recorded if entry.kind in ("done", "event", "message"))
        texts = [*self._inputs, *results]
        return _codes([*texts, *(text.replace("-", "") for text in texts)])  # as in `UUID.hex`


def _codes(texts: Iterable[str]) -> set[str]:
    return {code for text in texts for code in _CODE.findall(text)}
