"""What callers learn who asked a leader to hand over."""

import asyncio

import pytest

from raft.core.errors import Stopping, TransferFailed
from raft.core.ready import Role, SoftState
from raft.core.types import NO_NODE
from raft.runtime.membership.group import TransferWaiters

OWN, B, C = 1, 2, 3
TERM = 5


def leads(leader: int, term: int) -> SoftState:
    return SoftState(Role.LEADER if leader == OWN else Role.FOLLOWER, leader, term)


async def test_each_waits_for_its_own_target() -> None:
    """A transfer to C that begins in the turn in which the one to B is given up does not count as one to
    B."""
    waiters, loop = TransferWaiters(), asyncio.get_running_loop()
    to_b = waiters.wait(B, TERM, loop)
    waiters.resolve_finished(leads(OWN, TERM), B, OWN)
    assert not to_b.done()
    to_c = waiters.wait(C, TERM, loop)
    waiters.resolve_finished(leads(OWN, TERM), C, OWN)
    with pytest.raises(TransferFailed, match="2 did not take over"):
        to_b.result()
    waiters.resolve_finished(leads(NO_NODE, TERM + 1), NO_NODE, OWN)
    assert not to_c.done()
    waiters.resolve_finished(leads(C, TERM + 1), NO_NODE, OWN)
    assert to_c.result() is None


async def test_why_a_transfer_fails() -> None:
    waiters, loop = TransferWaiters(), asyncio.get_running_loop()
    for leader, words in ((C, "3 was elected"), (OWN, "this member was re-elected")):
        waiting = waiters.wait(B, TERM, loop)
        waiters.resolve_finished(leads(leader, TERM + 1), NO_NODE, OWN)
        with pytest.raises(TransferFailed, match=words):
            waiting.result()
    stopped, gone = (waiters.wait(B, TERM, loop) for _ in range(2))
    gone.cancel()
    waiters.fail_all()
    with pytest.raises(Stopping):
        stopped.result()
