"""Makes the limit of pytest-timeout apply to each run of a search, and not to all of them together."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest


@contextmanager
def restarted_timer(item: pytest.Item, settings: Any, extra_s: float = 0) -> Iterator[None]:
    """Give the block the test's whole limit, and `extra_s` more. `settings` are pytest-timeout's, or None."""
    if settings is None:
        yield
        return
    hooks = item.config.hook
    hooks.pytest_timeout_cancel_timer(item=item)
    if settings.timeout + extra_s < threading.TIMEOUT_MAX:
        hooks.pytest_timeout_set_timer(
            item=item, settings=settings._replace(timeout=settings.timeout + extra_s)
        )
    try:
        yield
    finally:
        hooks.pytest_timeout_cancel_timer(item=item)
