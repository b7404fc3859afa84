"""Limits on worker and client requests. Journal limits are in `machine.py`."""

from __future__ import annotations

from typing import Final

REQUEST_BYTES_MAX: Final = 1 << 20
"""The size of a request, and thus of a stored transaction. The store accepts 1.5 MiB per write."""
COMMANDS_MAX: Final = 500
ENTRIES_MAX: Final = 1_000
"""Entries per command."""
FAILURES_MAX: Final = 10
"""Failed-attempt reports per command. Each adds an operation to a single write, and etcd allows 128."""
WATCHED_MAX: Final = 2_000
"""Workflows per long poll."""
AWAITED_MAX: Final = 1_000
"""Workflows that a workflow may report as awaited. If it waits for more, it is not suspended."""
FUNCTIONS_MAX: Final = 1_000
"""Workflow functions per worker."""
LOCK_KEYS_MAX: Final = 100
"""Keys per lock. A workflow's final write deletes them all, and etcd allows 128 operations."""
PROGRESS_BYTES_MAX: Final = 65_536
LIMIT_MAX: Final = 1_000
"""The maximum concurrency or rate limit. Each start writes the list of workflows counted against it."""
TIME_MAX: Final = 10**14

GID_CHARACTERS_MAX: Final = 128
NAME_CHARACTERS_MAX: Final = 64
"""The name of a service, a worker, a function or a schedule."""
EVENT_NAME_CHARACTERS_MAX: Final = 256
"""The name of an event or a message, the id of a message, and the key of a lock."""
TAGS_MAX: Final = 16
TAG_CHARACTERS_MAX: Final = 64
STARTED_BY_CHARACTERS_MAX: Final = 200
REASON_CHARACTERS_MAX: Final = 1_000
MESSAGE_CHARACTERS_MAX: Final = 1_000
TRACEBACK_CHARACTERS_MAX: Final = 4_000
"""Longer reasons, messages and tracebacks are truncated."""
