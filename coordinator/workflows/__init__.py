"""The coordinator's side of workflows. Workers, which the code calls processes, run the functions.

    ownership    claims, heartbeats, the outcomes of steps, and events
    services     each service's workers, workflows and queues, in memory
    responses    what workers are answered
    dtm          workflows that are run by DTM's clients

docs/internals/workflows.md has the design.
"""

from coordinator.workflows.ownership import Workflows
from coordinator.workflows.responses import Busy, Claim, Ended, News, Whereabouts

__all__ = ["Busy", "Claim", "Ended", "News", "Whereabouts", "Workflows"]
