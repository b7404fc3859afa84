"""Serializable reads: a request that only reads may accept this node's copy of the store, even if it is old.

It then needs no majority. The choice is a context variable, so that it covers every read of the request.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

_IS_SERIALIZABLE: Final = ContextVar("is_serializable", default=False)


@contextmanager
def serializable_reads() -> Iterator[None]:
    """Within the block, `CheckedKV.catch_up` returns at once in this task. Write nothing in it."""
    token = _IS_SERIALIZABLE.set(True)
    try:
        yield
    finally:
        _IS_SERIALIZABLE.reset(token)


def is_serializable() -> bool:
    return _IS_SERIALIZABLE.get()
