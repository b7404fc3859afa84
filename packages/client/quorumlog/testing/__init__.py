"""Helpers for testing your workflows, sagas and consumers in memory, without a cluster or a broker.

    from quorumlog import testing

    def test_an_order_is_shipped() -> None:
        assert testing.run_once(order, "apple", 3, services={"http://wallet": app}) == "shipped"

    def test_every_apple_taken_is_paid() -> None:
        testing.everywhere(order, "apple", 3, fresh=new_shop, check=lambda outcome: shop.check())

`runner.py` calls `fresh` and `check` around each run. A run is a `Simulation`: the real workers, clients and
relays (`process.py`) with injected faults, an in-memory coordinator, and virtual time (`io_loop.py`).
"""

from .api import across_deploy, everywhere, run_once
from .runner import Outcome

__all__ = ["Outcome", "across_deploy", "everywhere", "run_once"]
