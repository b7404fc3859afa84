"""Detection of retries: whether a request repeats the earlier request with the same id (ADR 0048).

Barriers, the coordinator and its test double all use this module. They differ only in how much of the earlier
request they store.
"""

from collections.abc import Sequence
from enum import Enum, auto
from typing import NamedTuple


class Match(Enum):
    """The relationship between two requests with the same id."""

    SAME = auto()
    OTHER_ATTEMPT = auto()
    """A retry with different payloads, recognizable only by its matching fingerprint."""
    OTHER_USE = auto()
    """The id is reused for different work."""


class Identity(NamedTuple):
    """The identity of a request, apart from its id."""

    fingerprint_hash: str
    """The hash of the program's fingerprint (`fingerprints.py`), or "" if there is none."""
    forms: Sequence[object] | None
    """The known representations of the content, usually digests, with "" for a missing one. None means that
    the content is unknown and matches anything."""
    times: str = ""
    """The digest of the timestamps that `forms` leave out, or "" if it is unknown."""

    def compare(self, other: Identity) -> Match:
        """Compare two requests: by their fingerprints if both have one, and otherwise by their content."""
        has_same_content = self.has_same_content(other)
        if not (self.fingerprint_hash and other.fingerprint_hash):
            return Match.SAME if has_same_content else Match.OTHER_USE
        if self.fingerprint_hash != other.fingerprint_hash:
            return Match.OTHER_USE
        return Match.SAME if has_same_content else Match.OTHER_ATTEMPT

    def has_same_content(self, other: Identity) -> bool:
        """Return whether the requests share a content representation, ignoring fingerprints."""
        if self.forms is None or other.forms is None:
            return True
        if self.times and other.times and self.times != other.times:
            return False
        return any(form and form in other.forms for form in self.forms)
