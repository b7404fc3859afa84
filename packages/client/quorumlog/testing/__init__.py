"""Crash testing for your own workflows and sagas, in memory and without a coordinator.

    from quorumlog import testing

    def test_every_apple_taken_is_paid() -> None:
        testing.everywhere(order, "apple", 3, fresh=new_shop, check=lambda outcome: shop.check())

The modules of this package:

    crashes.py       enumerates the faults, and reports the shortest trace in which a check fails
    simulation.py    one run with given faults, on an in-memory journal
    clocks.py        detects reads of clocks and random numbers outside steps
    virtual_loop.py  an event loop with virtual time
"""
