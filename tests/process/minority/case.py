"""What a row of the table works with. The rows prepare in turn, and then meet one fault together."""

import asyncio
import os
import sys
from contextlib import AsyncExitStack
from subprocess import PIPE

TIMEOUT_S = 90
"""Only guards against a hang. tests/library/test_default_timeouts.py shows that the defaults suffice."""


class Phase:
    """A barrier for one row: it says that it has arrived, and waits for the test."""

    def __init__(self) -> None:
        self.arrived, self.released = asyncio.Event(), asyncio.Event()

    async def __call__(self) -> None:
        self.arrived.set()
        await self.released.wait()


class Case:
    def __init__(self, nodes, name, folder, processes) -> None:
        # Only the faulty node is reached through its proxy. The proxies share this process with all rows, so
        # on a busy machine they take longer than a client waits for a handshake.
        faulty, *healthy = nodes
        reached = [faulty, *(node.direct for node in healthy)]
        self.endpoints = [node.endpoint for node in reached]
        self.coordinator_urls = [node.coordinator_url for node in reached]
        self.name = name
        """Unique for the row and the fault."""
        self.folder = folder
        self.stack = AsyncExitStack()
        self.fault = Phase()
        """Returns when all rows are ready, and the fault has just begun."""
        self.recovery = Phase()
        """Returns when all rows have made their calls, and the node has recovered."""
        self._processes = processes

    async def run(self, row) -> None:
        try:
            async with self.stack:
                await row(self)
        except Exception as error:
            error.add_note(f"in {self.name}")
            raise
        assert self.fault.arrived.is_set(), f"{self.name} has not met the fault"
        self.recovery.arrived.set()

    async def command(self, *words: str, stdin: str = "") -> str:
        """Run `quorumlog`, which must succeed, and return its output."""
        environment = os.environ | {
            "QUORUMLOG_ENDPOINTS": ",".join(self.endpoints),
            "QUORUMLOG_COORDINATOR": ",".join(self.coordinator_urls),
        }
        async with self._processes:
            process = await asyncio.create_subprocess_exec(
                sys.executable,
                "-m",
                "quorumlog",
                f"--timeout={TIMEOUT_S}s",
                *words,
                stdin=PIPE,
                stdout=PIPE,
                stderr=PIPE,
                env=environment,
            )
            try:
                output, errors = await process.communicate(stdin.encode())
            except asyncio.CancelledError:
                process.kill()
                await process.communicate()
                raise
        assert process.returncode == 0, errors.decode()
        return output.decode()
