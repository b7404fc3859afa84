"""The statistics of a queue of workflows, as the coordinator reports them."""

from coordinator.storage import workflows
from coordinator.workflows.requests import Start, Worker
from tests.support.coordinator.world import World


async def queue(world: World, function: str, number: int) -> None:
    """Start workflows of the shop as a client."""
    for each in range(number):
        transaction = workflows.new(f"{function}-{each}", "shop", function, "[[], {}]")
        start = Start(transaction, workflows.Run("", 0, function=function))
        await world.client.workflows.start(Worker("shop", "client"), start)
