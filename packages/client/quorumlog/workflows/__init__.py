"""Durable workflows: functions that resume after a crash, by replaying the recorded results of their steps.

A *worker* is a process of your service that runs workflows. The coordinator keeps each workflow's *journal*,
the outcomes of its steps, and decides which worker owns it.

    service.py    `Workflows`: the worker, with its heartbeat and the workflows that it owns
    run.py        `Run`: the steps that a workflow can execute
    execution.py  replay, retries and compensation
    journal.py    the protocol with the coordinator
    blocking.py   the same API for programs without asyncio
    threads.py    runs their workflow functions in threads
    steps.py      the thread pool for steps that block
    places.py     limits how many workflows run concurrently in a worker
    arguments.py  encodes arguments and results by their annotations
"""

from .blocking import SyncRun, SyncWorkflow, SyncWorkflows
from .journal import Schedule
from .run import Run
from .service import Workflow, Workflows

__all__ = ["Run", "Schedule", "SyncRun", "SyncWorkflow", "SyncWorkflows", "Workflow", "Workflows"]
