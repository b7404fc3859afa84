"""What tests of whole nodes share."""

import asyncio
import gc
import threading
from collections.abc import AsyncIterator
from typing import Any

import pytest


@pytest.fixture
async def nothing_left_behind() -> AsyncIterator[None]:
    """No task, thread or unread error of a node outlives its stop."""
    unread: list[dict[str, Any]] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: unread.append(context))
    yield
    assert not asyncio.all_tasks() - {asyncio.current_task()}
    assert not [t.name for t in threading.enumerate() if t.name.startswith("raft")]
    gc.collect()
    assert not unread
