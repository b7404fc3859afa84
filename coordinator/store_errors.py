"""Translates store errors into coordinator errors."""

from typing import Final

from coordinator.errors import StoreUnavailable, TooNew
from coordinator.storage.encoding import UnknownVersion
from coordinator.storage.kv import KVUnavailable


class _TranslatingErrors:
    def __enter__(self) -> None:
        pass

    def __exit__(self, _: object, error: BaseException | None, __: object) -> None:
        if isinstance(error, UnknownVersion):
            raise TooNew(str(error)) from None
        if isinstance(error, KVUnavailable):
            raise StoreUnavailable(str(error), "unknown" if error.may_be_applied else "no") from error


TRANSLATING_ERRORS: Final = _TranslatingErrors()
"""A context manager that raises TooNew for UnknownVersion, and StoreUnavailable for KVUnavailable."""
