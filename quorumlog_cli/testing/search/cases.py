"""The kinds of faults, and the cases that follow from the requests of the first run."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Final, Literal, NamedTuple, TypeAlias
from urllib.parse import quote, unquote_to_bytes

from quorumlog_cli.testing.requests import OPERATIONS, OTHER, Request

Kind: TypeAlias = Literal["lost response", "lost request", "late request", "isolated leader"]

KINDS: Final[tuple[Kind, ...]] = ("lost response", "lost request", "late request", "isolated leader")
"""In the order of the search. The first two take no time."""

GRACE_S: Final = 1.0
"""How long a fault lasts after the election or the expiry that it causes, so that other clients can act."""

TTL_TOO_LONG: Final = "the leases would take over half of timeout_s to expire"
LEASES_HIDDEN: Final = "authentication hides the leases"


class Event(NamedTuple):
    """A request of a run, at which a fault can be injected."""

    request: Request
    numbers: Mapping[bytes, int]
    """By key: it is the first, second or a later request with its operation and that key. b"" is any key."""
    lease_ttl_s: int | None = 0
    """In a run without faults: how long the leases of its client would take to expire. None if the search
    is not allowed to see them."""


class Case(NamedTuple):
    """A fault at the request with this number, among those with this operation and key."""

    operation: str
    key: bytes
    number: int
    kind: Kind

    def is_at(self, event: Event) -> bool:
        return event.request.operation == self.operation and event.numbers.get(self.key) == self.number

    def __str__(self) -> str:
        parts = self.operation, quote(self.key), str(self.number), self.kind.replace(" ", "-")
        return ":".join(filter(None, parts))

    @classmethod
    def parse(cls, text: str) -> Case:
        """Raises ValueError."""
        kinds = {kind.replace(" ", "-"): kind for kind in KINDS}
        match = re.fullmatch(r"(\w+):(?:(.+):)?([1-9][0-9]{0,8}):([^:]+)", text)
        if not match or match[1] not in (*OPERATIONS, OTHER) or match[4] not in kinds:
            raise ValueError(
                f"{text!r} is not a case. One is an operation, optionally a key, a number and a fault, such "
                f"as txn:balance:2:lost-response. The faults are {', '.join(kinds)}"
            )
        return cls(match[1], unquote_to_bytes(match[2] or ""), int(match[3]), kinds[match[4]])


def is_searched(request: Request) -> bool:
    """Return False for what a client sends in the background: how often depends on time, not on the test."""
    if request.operation == "watch":
        return bool(request.message.HasField("create_request"))
    return not request.is_probe and request.operation != "lease_keep_alive"


def keys_of(request: Request) -> list[bytes]:
    """Return the keys by which a case can name a request. For `OTHER`, its path serves as one."""
    keys = [request.path.encode()] if request.operation == OTHER else [each.key for each in request.keys]
    return list(dict.fromkeys([b"", *keys]))


def cases_at(
    events: Sequence[Event], again: Sequence[Event], *, size: int, timeout_s: float
) -> Iterator[tuple[Case, str]]:
    """Yield each fault at each event, with the reason why it must be left out, or else with "".

    `again` are the events of another run. A case names only a key that both have, and so no random one.
    """
    recurring = {(event.request.operation, key) for event in again for key in event.numbers}
    for kind in KINDS:
        for event in events:
            operation, reason = event.request.operation, ""
            key = next((key for key in event.numbers if key and (operation, key) in recurring), b"")
            if kind == "isolated leader" and size < 3:
                reason = "an election needs three nodes"
            elif kind == "late request":
                reason = _why_not_late(event.lease_ttl_s, timeout_s)
            yield Case(operation, key, event.numbers[key], kind), reason


def _why_not_late(lease_ttl_s: int | None, timeout_s: float) -> str:
    if lease_ttl_s is None:
        return LEASES_HIDDEN
    if not lease_ttl_s:
        return "there was no lease to expire"
    return TTL_TOO_LONG if lease_ttl_s > timeout_s / 2 else ""
