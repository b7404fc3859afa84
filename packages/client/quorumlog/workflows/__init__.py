"""Workflows: functions that continue after a crash where they were."""

# service.py    `Workflows`: which of them this process runs, and for whom
# run.py        `Run`: what a workflow can do
# execution.py  the way from the first step to the last, and back
# journal.py    what the coordinator keeps of it
# blocking.py   the same for programs without asyncio; threads.py runs their functions
# steps.py      the threads of steps that may block
# places.py     how many of these run at once
# models.py     the types of values that were stored

from .blocking import SyncRun, SyncWorkflow, SyncWorkflows
from .journal import Schedule
from .run import Run
from .service import Workflow, Workflows

__all__ = ["Run", "Schedule", "SyncRun", "SyncWorkflow", "SyncWorkflows", "Workflow", "Workflows"]
