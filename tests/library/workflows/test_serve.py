"""`serve`, in a process that is only a worker."""

import asyncio
import signal
import sys
from pathlib import Path

import pytest

from kvstore.store import Store
from quorumlog import WorkflowClient
from tests.support.coordinator.real import coordinator_on
from tests.support.coordinator.serving import SETTINGS, ApiServer

STEP = """
import asyncio, os, signal, sys, time, quorumlog

def step():
    while (handler := signal.getsignal(signal.SIGTERM)) == signal.SIG_DFL:  # `serve` is still starting
        time.sleep(0.01)
    os.kill(os.getpid(), int(sys.argv[2]))
    while signal.getsignal(signal.SIGTERM) == handler:  # until the shutdown has begun
        time.sleep(0.01)
    print("the step has finished")
"""
ASYNCHRONOUS = """
flows = quorumlog.Workflows("shop", sys.argv[1], grace_s=60)
@flows.workflow
async def order(run):
    await run.step(step)
asyncio.run(flows.serve())
"""
BLOCKING = """
flows = quorumlog.SyncWorkflows("shop", sys.argv[1], grace_s=60)
@flows.workflow
def order(run):
    run.step(step)
flows.serve()
"""


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
@pytest.mark.parametrize("program", [ASYNCHRONOUS, BLOCKING], ids=["asynchronous", "blocking"])
async def test_a_signal_lets_the_running_step_finish(tmp_path: Path, program: str, number: int) -> None:
    store = Store(str(tmp_path / "store"))
    async with coordinator_on(store) as coordinator, ApiServer(coordinator, SETTINGS) as api:
        url = str(api.make_url(""))
        async with WorkflowClient("shop", url) as shop:
            await shop.start("order", "order-1")
        worker = await asyncio.create_subprocess_exec(
            sys.executable, "-c", STEP + program, url, str(number), stdout=asyncio.subprocess.PIPE
        )
        output, _ = await worker.communicate()
    store.close()
    assert (worker.returncode, output) == (0, b"the step has finished\n")
