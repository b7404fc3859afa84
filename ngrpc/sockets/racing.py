"""Races attempts with staggered starts, as Happy Eyeballs does (RFC 8305)."""

import asyncio
import errno
from collections import deque
from collections.abc import Callable, Coroutine, Iterable
from typing import Any, Final

_ERROR_RANKS: Final = {
    errno.ECONNREFUSED: 1,
    errno.ENETUNREACH: 2,
    errno.EADDRNOTAVAIL: 2,
    errno.EAFNOSUPPORT: 2,
}
"""If all attempts fail, the error with the lowest rank is raised. Unlisted errors have rank 0, so that an
unreachable IPv6 address, for example, does not mask a certificate error."""


async def first_success[Result](
    attempts: Iterable[Callable[[], Coroutine[Any, Any, Result]]], delay_s: float
) -> Result:
    """Return the result of the first attempt that succeeds, and cancel the others. Each starts `delay_s`
    after the previous one, or as soon as one fails. If all fail, raise the most specific error."""
    waiting = deque(attempts)
    running: list[asyncio.Task[Result]] = []
    errors: list[BaseException] = []
    try:
        while waiting or running:
            if waiting:
                running.append(asyncio.create_task(waiting.popleft()()))
            timeout_s = delay_s if waiting else None
            await asyncio.wait(running, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
            for task in [task for task in running if task.done()]:
                running.remove(task)
                if (error := task.exception()) is None:
                    return task.result()
                errors.append(error)
        raise min(errors, key=lambda error: _ERROR_RANKS.get(getattr(error, "errno", 0), 0))
    finally:
        for task in running:
            task.cancel()
        await asyncio.gather(*running, return_exceptions=True)
