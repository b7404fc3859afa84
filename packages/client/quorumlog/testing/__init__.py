"""Crash testing for your own workflows and sagas, in memory and without a coordinator.

    from quorumlog import testing

    def test_every_apple_taken_is_paid() -> None:
        testing.everywhere(order, "apple", 3, fresh=new_shop, check=lambda outcome: shop.check())

The modules of this package:

    crashes.py       enumerates the faults, and reports the shortest trace in which a check fails
    faults.py        injects faults, and records the trace
    simulation.py    one run with given faults, on the real worker
    coordinator.py   an in-memory stand-in for the coordinator
    world.py         runs blocking code and services for the worker
    clocks.py        detects reads of clocks and random numbers outside steps
    io_loop.py       the event loop of all runs, with virtual time and real I/O
    virtual_loop.py  an event loop with virtual time only, for tests without I/O
"""

from .crashes import Outcome, everywhere

__all__ = ["Outcome", "everywhere"]
