"""Tells whether a TCC or XA block repeats the one that has committed under its id, or is another (ADR 0048).

A block shows its payloads only by running. So it runs again, and its calls are compared with the digests that
the first block has submitted. They register nothing, and do no work.

    the block                                    raises
    -------------------------------------------  ----------------------------------------------
    makes a call that the first did not make     Rejected, at that call
    has made all calls of the first, any order   AlreadyCommitted, at the last one
    ends after only some of them                 Rejected
    makes no call, or raises an exception        AlreadyCommitted: no difference has been found
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from enum import StrEnum
from typing import Final, NamedTuple

from .errors import AlreadyCommitted, Rejected
from .values import Lost

_INCOMPLETE: Final = (
    "transaction %s has already committed. Its block raised %s when it ran again, so %d of its calls could"
    " not be compared with those that were committed"
)
_OTHER_CALLS: Final = "another transaction with this id has committed, with other calls: use a new id"
_PERHAPS_OTHER_CALLS: Final = (
    "a transaction with this id has committed, with other calls. But this block lacked a response, which may"
    " have changed its calls: check whether its work is done before you use a new id"
)

logger = logging.getLogger("quorumlog.client")


class Response(StrEnum):
    """Where a repeated block gets the response of a call. The coordinator stores none: it may be secret."""

    NONE = "none"
    """The response was None."""
    BARRIER = "barrier"
    """The participant's barrier has it, and can be asked without any effect."""
    LOST = "lost"


class RecordedCall(NamedTuple):
    """What the coordinator keeps of one call of a block."""

    digest: str
    response: str = Response.LOST

    def to_wire(self) -> str:
        return f"{self.digest}:{self.response}"

    @classmethod
    def from_wire(cls, text: str) -> RecordedCall:
        digest, _, response = text.partition(":")
        return cls(digest, response)


class _Compared(BaseException):
    """Leaves a block whose comparison is over. It bypasses `except Exception`."""


class RepeatedBlock:
    """Compares the calls of a block with those of the block that has committed."""

    def __init__(self, committed: AlreadyCommitted) -> None:
        self._committed = committed
        self._unmatched = dict(enumerate(_recorded(committed), 1))
        self._has_called = self._differs = False
        self._rejection = _OTHER_CALLS

    def match(self, digest: str) -> tuple[int, RecordedCall]:
        """Return the number and the record of the same call in the first block, or leave this block."""
        self._has_called = True
        number = next((number for number, call in self._unmatched.items() if call.digest == digest), None)
        if number is None or self._differs:
            self._differs = True
            raise _Compared
        call = self._unmatched.pop(number)
        if not self._unmatched:
            raise _Compared
        return number, call

    def lost_response(self) -> Lost:
        """Return what stands for a response that nobody has recorded."""
        self._rejection = _PERHAPS_OTHER_CALLS  # a test of its type raises nothing
        return Lost("it is a response in a transaction that has already committed")

    @contextmanager
    def comparing(self) -> Iterator[None]:
        """Surround the block. Always raises Rejected or AlreadyCommitted, unless it is interrupted."""
        cause = None
        try:
            yield
            self._differs |= self._has_called and bool(self._unmatched)
        except (_Compared, BaseExceptionGroup, Exception) as error:  # a TaskGroup raises a group
            if self._unmatched and not self._differs:
                cause = error
                logger.warning(_INCOMPLETE, self._committed.gid, type(error).__name__, len(self._unmatched))
        raise (
            Rejected(self._committed.gid, self._rejection) if self._differs else self._committed
        ) from cause


def has_other_calls(committed: AlreadyCommitted, calls: Iterable[RecordedCall]) -> bool:
    """Return whether a block has made a call that the block which committed meanwhile did not make."""
    recorded = Counter(call.digest for call in _recorded(committed))
    return bool(recorded and Counter(call.digest for call in calls) - recorded)


def other_calls(gid: str) -> Rejected:
    """Return the error for a block that differs from the one that has committed."""
    return Rejected(gid, _OTHER_CALLS)


def _recorded(committed: AlreadyCommitted) -> Sequence[RecordedCall]:
    return [RecordedCall.from_wire(text) for text in committed._call_digests]
