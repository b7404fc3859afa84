"""Limits on worker and client requests. Journal limits are in `machine.py`."""

from typing import Final

REQUEST_BYTES_MAX: Final = 1 << 20
"""The maximum size of a request, and thus of a stored transaction. The store accepts 1.5 MiB per write."""
COMMANDS_MAX: Final = 500
ENTRIES_MAX: Final = 1_000
"""The maximum number of journal entries in one command."""
FAILURES_MAX: Final = 10
"""The most failed attempts that a command may report. Each adds an operation to a txn; etcd allows 128."""
WATCHED_MAX: Final = 2_000
"""The maximum number of workflows that one long poll may watch."""
LISTED_MAX: Final = 1_000
"""The maximum number of workflows in one page of a client's list."""
AWAITED_MAX: Final = 1_000
"""The most workflows that a workflow may report as awaited. If it waits for more, it is not suspended."""
FUNCTIONS_MAX: Final = 1_000
"""The maximum number of workflow functions that one worker may announce."""
LOCK_KEYS_MAX: Final = 100
"""The most keys in one lock. A workflow's final txn deletes them all, and etcd allows 128 operations."""
PROGRESS_BYTES_MAX: Final = 65_536
SHAPE_BYTES_MAX: Final = 100_000
"""The limit on the shape of a message or an event. With the largest value, it still fits into a request."""
LIMIT_MAX: Final = 1_000
"""The maximum concurrency or rate limit. Each start writes the list of workflows counted against it."""
TIME_MAX: Final = 10**14

URL_CHARACTERS_MAX: Final = 2_048
GID_CHARACTERS_MAX: Final = 128
NAME_CHARACTERS_MAX: Final = 64
"""Applies to the names of services, workers, functions and schedules."""
EVENT_NAME_CHARACTERS_MAX: Final = 256
"""Applies to the names of events and messages, to message ids, and to lock keys."""
TAGS_MAX: Final = 16
TAG_CHARACTERS_MAX: Final = 64
STARTED_BY_CHARACTERS_MAX: Final = 200
REASON_CHARACTERS_MAX: Final = 1_000
MESSAGE_CHARACTERS_MAX: Final = 1_000
TRACEBACK_CHARACTERS_MAX: Final = 4_000
"""Longer reasons, messages and tracebacks are truncated."""
