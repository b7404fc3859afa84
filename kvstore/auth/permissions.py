"""Key-range permissions. A user's permissions are the union of those of all its roles."""

from bisect import bisect_right
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from typing import Final, Self

from kvstore.mvcc.keys import Span, request_span
from kvstore.pb.auth_pb2 import Permission

_UNBOUNDED: Final = b""
"""The end of a range without an upper bound, as in `Span`."""


@dataclass(frozen=True, slots=True)
class KeySet:
    """A set of keys, as sorted half-open ranges that neither overlap nor touch."""

    starts: tuple[bytes, ...] = ()
    ends: tuple[bytes, ...] = ()

    @classmethod
    def of(cls, spans: Iterable[Span]) -> Self:
        starts: list[bytes] = []
        ends: list[bytes] = []
        for start, end in sorted(map(_bounds, spans)):
            if not ends or not _reaches(ends[-1], start):
                starts.append(start)
                ends.append(end)
            elif end == _UNBOUNDED or not _reaches(ends[-1], end):
                ends[-1] = end
        return cls(tuple(starts), tuple(ends))

    def covers(self, span: Span) -> bool:
        start, end = _bounds(span)
        index = bisect_right(self.starts, start) - 1
        if index < 0:
            return False
        return self.ends[index] == _UNBOUNDED if end == _UNBOUNDED else _reaches(self.ends[index], end)

    def covering_range(self, span: Span) -> tuple[bytes, bytes] | None:
        """Return the start and the end of the range that covers `span`; None if there is none."""
        index = bisect_right(self.starts, span.key) - 1
        return (self.starts[index], self.ends[index]) if self.covers(span) else None


@dataclass(frozen=True, slots=True)
class Permissions:
    """The effective permissions of a user."""

    is_root: bool = False
    """Grants full access, regardless of the other fields."""
    readable: KeySet = KeySet()
    writable: KeySet = KeySet()

    @classmethod
    def of(cls, granted: Collection[Permission]) -> Self:
        def keys(access: Permission.Type) -> KeySet:
            matching = (each for each in granted if each.permType in (access, Permission.READWRITE))
            return KeySet.of(request_span(each.key, each.range_end) for each in matching)

        return cls(readable=keys(Permission.READ), writable=keys(Permission.WRITE))


ROOT_PERMISSIONS: Final = Permissions(is_root=True)


def _bounds(span: Span) -> tuple[bytes, bytes]:
    return span.key, span.key + b"\x00" if span.end is None else span.end


def _reaches(end: bytes, key: bytes) -> bool:
    """Return whether a range that ends at `end` extends at least up to `key`."""
    return end == _UNBOUNDED or key <= end
