"""The parameters that keep a retried transaction from repeating work the cluster has forgotten (ADR 0048).

A retry has the same fingerprint (`fingerprints.py`) as the earlier attempt, but its payloads may differ. A
barrier that has recorded the earlier attempt refuses the call, and reports that attempt's payload digest.
From then on the caller only *looks up* its steps: it sends the reported digest with `action_done=1`, and
receives the recorded result or a refusal, but never triggers new work.

After a restore, even an attempt with identical payloads may have got further or numbered its branches
differently. Calls therefore carry the restore time, and a barrier neither undoes nor repeats older work.
"""

from collections.abc import Mapping
from typing import Final
from urllib.parse import parse_qsl, urlencode

from . import missing_records
from .step_rows import LIST_PARAMETER, ONLY_LIST_PARAMETER, STEP_PARAMETER

ACTION_DONE: Final = "action_done"
"""The query parameter stating that a step's action is done: it must not run again, and its compensation
runs whatever the barrier has recorded, unless the call also has `missing_records.PARAMETER`."""
NEEDS_TRY_PARAMETER: Final = "quorumlog_needs_try"
"""1 in a confirm, unless a release up to 0.13.0 stored its block, whose try may have no barrier."""
LOOKED_UP_OPS: Final = frozenset({"action", "then", "instead", "msg"})

CAN_LOOK_UP_PARAMETER: Final = "quorumlog_can_look_up"
CAN_LOOK_UP_FIELD: Final = "can_look_up"
"""1 if the caller understands a refusal that reports a digest. Other callers get the recorded result."""
RESTORED_PARAMETER: Final = "quorumlog_restored"
RESTORED_FIELD: Final = "restored_unix_s"
"""The time when the cluster was resumed after a restore."""
TIMES_PARAMETER: Final = "quorumlog_times"
"""The digest of the request's timestamps (`payload_digests.py`), if it has any."""
HEADER: Final = "x-quorumlog-redelivery"
HEADER_PARAMETERS: Final[tuple[str, ...]] = (
    *(CAN_LOOK_UP_PARAMETER, RESTORED_PARAMETER, NEEDS_TRY_PARAMETER, missing_records.PARAMETER),
    *(STEP_PARAMETER, LIST_PARAMETER, ONLY_LIST_PARAMETER, TIMES_PARAMETER),
)
"""Parameters that a signed call sends in `HEADER`. In the query string they would change the
`webhook-id` of a repeated call, so a receiver that deduplicates by that id would do the work twice. They
cannot trigger work that the signed call does not permit, so they need no signature."""
ACTION_DONE_HEADER: Final = "x-quorumlog-action-done"
"""Takes the place of `ACTION_DONE` in the signed compensation of a saga, for the same reason. It can trigger
work, so its value is a signature (`signing.py`)."""
COMMITTED_FIELD: Final = "committed_digest"
"""The field of a message's submit request with the digest of the attempt that committed locally."""
ACCEPTS_DIGEST_FIELD: Final = "accepts_digest"
"""Set in a message's prepare request if the sender will commit with any digest that the response supplies."""

UNDECIDED_ATTEMPT: Final = "an earlier attempt with other payloads is undecided"
"""Prefix of the 425 response to a prepare whose attempt must not commit."""


def query_and_headers(params: Mapping[str, str], *, is_signed: bool) -> tuple[dict[str, str], dict[str, str]]:
    """Split a call's parameters between its query and its headers."""
    query = dict(params)
    moved = {name: query.pop(name) for name in HEADER_PARAMETERS if is_signed and name in query}
    return query, {HEADER: urlencode(moved)} if moved else {}


def header_parameters(headers: Mapping[str, str]) -> dict[str, str]:
    """Return the parameters that a signed call has in its headers."""
    if isinstance(headers, dict):  # framework header mappings are already case-insensitive
        headers = {name.lower(): value for name, value in headers.items()}
    text = headers.get(HEADER)
    found = {name: value for name, value in parse_qsl(text) if name in HEADER_PARAMETERS} if text else {}
    return found | {ACTION_DONE: "1"} if ACTION_DONE_HEADER in headers else found
