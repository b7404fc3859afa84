"""Tests of your own workflows and sagas: what happens if the process dies here, or there?

    from quorumlog import testing

    def test_every_apple_taken_is_paid() -> None:
        testing.everywhere(order, "apple", 3, fresh=new_shop, check=lambda outcome: shop.check())

crashes.py       which faults there are, and the shortest story in which a check fails
stage.py         one run with certain faults: the journal in memory, and what happens around each step
clocks.py        notices what a workflow must not read outside a step
virtual_loop.py  an event loop on which nobody waits
"""

from .crashes import Outcome, everywhere

__all__ = ["Outcome", "everywhere"]
