"""The prefix that identifies the proposer of a command in the log.

Each command is prefixed with 16 bytes that identify its origin: the run id of the proposing process and a
sequence number. Every node applies the command; the one with that run id finds the caller by the sequence
number. After a crash the callers are gone, and the next run has another run id, so results never go to the
wrong caller.
"""

import struct
from typing import Final

ORIGIN: Final = struct.Struct("<QQ")
"""The run id and sequence number, which precede the user's command in an entry's data."""

ORIGIN_BYTES: Final = ORIGIN.size

VERSION_SHIFT: Final = 48
"""Sequence bits at and above this position hold the command's version (raft/replicas), or 0."""
SEQUENCE_MAX: Final = (1 << VERSION_SHIFT) - 1
VERSION_MAX: Final = (1 << 64 - VERSION_SHIFT) - 1

SWITCH: Final = ORIGIN.pack(0, VERSION_MAX << VERSION_SHIFT)
"""The data of a marker entry. From this entry on, a ready-made state machine has one more rule
(replicas/switch.py). The marker is never passed to a state machine.
"""

ROLLBACK_LEVEL: Final = 1
"""From SWITCH on, a JsonMachine rolls back refused commands."""
ROW_LIMIT_LEVEL: Final = 2
"""From SWITCH on, a RowMachine refuses a command that touches too many rows."""
SWITCH_LEVEL: Final = ROW_LIMIT_LEVEL
"""This release knows the rules up to this level."""


def version_of(data: bytes) -> int:
    """Return the version in the data of a command's entry; 0 if it has none."""
    return int(ORIGIN.unpack_from(data)[1]) >> VERSION_SHIFT if len(data) >= ORIGIN_BYTES else 0
