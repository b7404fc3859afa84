"""How a relay learns of a restore, and sends again the requests for workflows that the restore has lost."""

from __future__ import annotations

from typing import Final

RESTORE_PATH: Final = "/v1/workflows/last_restore"
"""Describes the last restore. `restored_unix_s` identifies it, and is 0 if there was none."""
RESEND_START_PATH: Final = "/v1/workflows/resend_start"
RESEND_MESSAGE_PATH: Final = "/v1/workflows/resend_message"
"""Like `start` and `message`, but a workflow for which the request is new is held (`holds.py`)."""

RESTORED_PARAMETER: Final = "restored_unix_s"
"""In the query of a relay's requests: the last restore whose losses it has reopened. If there was another,
the request gets status 409, so that it does not overtake a lost message."""
UNKNOWN_RESTORE: Final = (
    "the cluster was restored from a backup, and the relay first resends what that has lost"
)
