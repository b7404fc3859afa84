"""How a barrier reports the work of an attempt that the cluster does not know (ADR 0048).

With an equal fingerprint, that attempt may have had other payloads. The barrier names its digest in a
refusal. The caller then only *looks up* its steps: it sends that digest with `action_done=1`, and gets the
recorded result or a refusal, but never new work.

After a restore, even an equal attempt may have got further, or numbered its branches differently. So calls
carry the time of the restore, and a barrier does not undo or repeat older work.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final
from urllib.parse import parse_qsl, urlencode

from .step_rows import LIST_PARAMETER, ONLY_LIST_PARAMETER, STEP_PARAMETER

ACTION_DONE: Final = "action_done"
"""The query parameter with which a caller says that a step's action has succeeded, and must not run now."""
LOOKED_UP_OPS: Final = frozenset({"action", "then", "instead", "msg"})

CAN_LOOK_UP_PARAMETER: Final = "quorumlog_can_look_up"
CAN_LOOK_UP_FIELD: Final = "can_look_up"
"""1 if the caller understands that refusal. Any other caller gets the recorded result."""
RESTORED_PARAMETER: Final = "quorumlog_restored"
RESTORED_FIELD: Final = "restored_unix_s"
"""When the cluster was resumed after a restore."""
HEADER: Final = "x-quorumlog-redelivery"
HEADER_PARAMETERS: Final[tuple[str, ...]] = (
    *(CAN_LOOK_UP_PARAMETER, RESTORED_PARAMETER),
    *(STEP_PARAMETER, LIST_PARAMETER, ONLY_LIST_PARAMETER),
)
"""A signed call has these in `HEADER`. In its query they would change the `webhook-id` of a redelivery, and a
receiver that deduplicates by it would do the work twice. They need no signature: they cannot
make work run."""
COMMITTED_FIELD: Final = "committed_digest"
"""In the submit of a message: the digest of the attempt whose local transaction has committed."""
ACCEPTS_DIGEST_FIELD: Final = "accepts_digest"
"""In the prepare of a message: the sender commits with the digest in the response, if that has one."""

UNDECIDED_ATTEMPT: Final = "an earlier attempt with other payloads is undecided"
"""How the response to a prepare begins if its attempt must not commit. It has status 425."""


def query_and_headers(params: Mapping[str, str], *, is_signed: bool) -> tuple[dict[str, str], dict[str, str]]:
    """Divide the parameters of a call between its query and its headers."""
    query = dict(params)
    moved = {name: query.pop(name) for name in HEADER_PARAMETERS if is_signed and name in query}
    return query, {HEADER: urlencode(moved)} if moved else {}


def header_parameters(headers: Mapping[str, str]) -> dict[str, str]:
    """Return the parameters that `query_and_headers` has put into the headers."""
    if isinstance(headers, dict):  # the mappings of frameworks are case-insensitive already
        headers = {name.lower(): value for name, value in headers.items()}
    text = headers.get(HEADER)
    return {name: value for name, value in parse_qsl(text) if name in HEADER_PARAMETERS} if text else {}
