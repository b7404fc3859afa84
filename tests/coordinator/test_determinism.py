"""On virtual time, a run does not depend on the speed of the machine. Tests and simulators rely on that."""

import time

from coordinator.transaction import Result
from tests.support.coordinator.world import World, saga
from tests.support.virtual_loop import run_virtually


def events_and_duration(read_takes_s: float) -> tuple[list[str], float]:
    async def main() -> tuple[list[str], float]:
        async with World(nodes=2) as world:
            read = world.disk.range

            def read_slowly(*args, **kwargs):
                time.sleep(read_takes_s)
                return read(*args, **kwargs)

            world.disk.range = read_slowly
            world.participants.answers["02/action"] = [Result.TIMEOUT, Result.DONE]
            await world.client.submit(saga())
            await world.finished("g")
            return world.events, world.nodes[0].deps.clock.monotonic_s()

    return run_virtually(main())


def test_a_slow_machine_changes_nothing() -> None:
    assert events_and_duration(0.003) == events_and_duration(0)
