"""The functions of _apply.pyx, for the type checker. Their documentation is there."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Protocol, TypeAlias, TypeVar

from kvstore.results import PlainOutcome, Result, Revision

T = TypeVar("T")

Records: TypeAlias = dict[bytes, bytes | None]


class Routines(Protocol):
    def write(self, overlay: object, command: bytes, wants_response: bool) -> bytes | Revision | None: ...
    def writes(
        self, overlay: object, command: bytes, wants_responses: bool
    ) -> list[tuple[int, bytes] | Revision] | None: ...
    def puts(self, overlay: object, command: bytes) -> Revision | None: ...
    def txns(self, overlay: object, command: bytes, outcome: type[PlainOutcome]) -> list[Result] | None: ...

    def read(self, db: object, known_keys: object, pending: Records, request: bytes) -> bytes | None: ...
    def keys_of(self, command: bytes) -> list[bytes]: ...
    def check_write(self, kind: int, request: bytes, ops_max: int, reserved: bytes) -> bool | None:
        """Return whether a write that may join a batch is plain; None for any other request."""

    def fill_batch(self, batch: object, records: Records, known_keys: object) -> int: ...
    def changes(
        self,
        records: Mapping[bytes, bytes | None],
        prefix: bytes,
        ignored: tuple[bytes, ...],
        change: type[T],
        as_text: bool,
    ) -> list[T]: ...

    def encode_items(self, items: list[tuple[bytes, bytes]]) -> bytes: ...
    def encode_put_event(self, key: bytes, event: bytes, previous: bytes | None) -> bytes: ...
    def encode_batch(self, kind: int, requests: Iterable[bytes]) -> bytes: ...
    def encode_txn(
        self, revisions: Mapping[str, int], puts: Mapping[str, bytes], deletes: Iterable[str]
    ) -> bytes: ...
