"""What `Defragment` does: it has the garbage collected, and waits for that as long as its caller can.

The member keeps serving, and the work goes on without the caller. So the end of the wait is no error: the
time that a large store needs must not make a routine `etcdctl defrag` fail.

etcd's recipe for a full store is compact, defragment, disarm, and write again. Here `NOSPACE` ends by itself,
once every member has measured that it has space (kvstore.tasks.space). So that is waited for too.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from kvstore.server.requests.calls import Call
from kvstore.server.requests.context import DEADLINE_MARGIN_S, ApiContext

DEADLINE_SHARE: Final = 0.8
"""The fraction of the caller's deadline that the wait may use. The rest is for a member that is busy."""
DEFAULT_DEADLINE_S: Final = 5.0
"""For a caller without a deadline, which may still have a timeout, as over HTTP. It is etcdctl's default."""
POLL_S: Final = 0.02


async def defragment(context: ApiContext, call: Call) -> None:
    """Raises ApiError, StateError."""
    context.store.reclaim_soon()
    left_s = call.time_left_s()
    left_s = DEFAULT_DEADLINE_S if left_s is None else left_s
    with suppress(TimeoutError):
        async with asyncio.timeout(min(left_s * DEADLINE_SHARE, left_s - DEADLINE_MARGIN_S)):
            await _wait_while(lambda: context.store.is_reclaiming)
            # However long the deadline is: there may be nothing to free.
            async with asyncio.timeout(context.settings.request_timeout_s):
                await _wait_while(lambda: _refuses_writes(context))


async def _wait_while(condition: Callable[[], bool]) -> None:
    while condition():  # noqa: ASYNC110 - it depends on several tasks, and on other members
        await asyncio.sleep(POLL_S)


def _refuses_writes(context: ApiContext) -> bool:
    """Whether this member refuses writes for lack of space, or still makes the others refuse them."""
    published = {} if context.store.is_lost else context.store.published_members()
    own = published.get(context.replica.node_id)
    return bool(context.shortages or (own is not None and own.shortage))
