"""Services as they were written for a release. They use only what that release offered.

    python -m tests.compatibility.programs.NAME PHASE DIRECTORY COORDINATOR PORT

The phase `begin` leaves finished and unfinished work, with its own files in DIRECTORY. The phase `finish`
lets that work end, and asserts that each effect has happened exactly once. A service may listen on PORT.
lending.py embeds the Raft library, and takes the addresses of its members instead.
"""

import asyncio
from collections.abc import Awaitable, Callable

from quorumlog import RolledBack

FIFTY_YEARS_S = 50 * 365 * 86_400


async def until(condition: Callable[[], object]) -> None:
    while not condition():  # noqa: ASYNC110 (the condition is in a file, or in another process)
        await asyncio.sleep(0.05)


async def reason_of_rollback(result: Awaitable[object]) -> str:
    try:
        await result
    except RolledBack as error:
        return error.reason
    raise AssertionError("the workflow was not rolled back")


def assert_equal(found: object, expected: object) -> None:
    assert found == expected, f"expected {expected!r}, found {found!r}"
