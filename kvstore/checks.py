"""The name of kvstore.validation in release 0.1.0, for programs that import it."""

from kvstore.validation import (
    check_delete_range,
    check_put,
    check_range,
    check_txn,
    is_read_only,
    is_serializable,
)

__all__ = ["check_delete_range", "check_put", "check_range", "check_txn", "is_read_only", "is_serializable"]
