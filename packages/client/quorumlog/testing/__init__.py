"""Tests for your own workflows, sagas and consumers, in memory and without a cluster or a broker.

    from quorumlog import testing

    def test_an_order_is_shipped() -> None:
        assert testing.run_once(order, "apple", 3, services={"http://wallet": app}) == "shipped"

    def test_every_apple_taken_is_paid() -> None:
        testing.everywhere(order, "apple", 3, fresh=new_shop, check=lambda outcome: shop.check())

The modules of this package:

    once.py           `run_once`: returns the result of one run without faults
    crashes.py        `everywhere`: reports the shortest trace in which a check fails
    deploys.py        `across_deploy`: reports the first workflow that new code could not resume
    renaming.py       lets old and new code live in different modules
    runner.py         checks the arguments of a test, and calls `fresh` and `check` around each run
    faults.py         enumerates and injects faults, and records the trace
    simulation.py     one run with given faults, in one process after the other
    process.py        the real workers and clients of such a process
    relay.py          its relay; outboxes.py has the tables and consumers for which that works
    services.py       routes calls to the test's services; applications.py speaks ASGI and WSGI
    hosting.py        keeps their own workers idle, and their blocking code in this thread
    coordinator.py    runs the coordinator's state machine in memory; records.py has what it stores
    world.py          runs blocking code for the worker
    clocks.py         detects reads of clocks and random numbers outside steps
    io_loop.py        the event loop of all runs, with virtual time and real I/O
    borrowed_loop.py  makes such a loop of that of an `async def` test
    virtual_loop.py   an event loop with virtual time only, for tests without I/O
"""

from .crashes import everywhere
from .deploys import across_deploy
from .once import run_once
from .runner import Outcome

__all__ = ["Outcome", "across_deploy", "everywhere", "run_once"]
