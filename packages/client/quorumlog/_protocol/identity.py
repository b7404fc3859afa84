"""Whether a request is a retry of the one that had its id before (ADR 0048).

Barriers, the coordinator and its stand-in for tests all decide this here. They differ only in what they have
kept of the earlier request.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import Enum, auto
from typing import NamedTuple


class Match(Enum):
    """How two requests with one id are related."""

    SAME = auto()
    OTHER_ATTEMPT = auto()
    """A retry with other payloads, which only an equal fingerprint reveals."""
    OTHER_USE = auto()
    """Different work."""


class Identity(NamedTuple):
    """What identifies a request besides its id."""

    fingerprint_hash: str
    """The hash of what the program has stated (`fingerprints.py`); "" if it has stated nothing."""
    forms: Sequence[object] | None
    """The forms in which its content is known, usually as digests. "" stands for one that it lacks. None if
    the content is unknown, which matches any."""

    def compare(self, other: Identity) -> Match:
        """Compare two requests: by their fingerprints if both have one, and otherwise by their content."""
        has_same_content = self.has_same_content(other)
        if not (self.fingerprint_hash and other.fingerprint_hash):
            return Match.SAME if has_same_content else Match.OTHER_USE
        if self.fingerprint_hash != other.fingerprint_hash:
            return Match.OTHER_USE
        return Match.SAME if has_same_content else Match.OTHER_ATTEMPT

    def has_same_content(self, other: Identity) -> bool:
        """Return whether both have a form in common, whatever their fingerprints."""
        if self.forms is None or other.forms is None:
            return True
        return any(form and form in other.forms for form in self.forms)
