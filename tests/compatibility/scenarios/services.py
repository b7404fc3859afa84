"""A node and one of the services in programs/, which leaves finished and unfinished work."""

from __future__ import annotations

import sys
from pathlib import Path

from tests.compatibility.nodes import PARTICIPANT_PORT, Nodes, output_of
from tests.support.releases import python_arguments


async def create(program: str, directory: Path) -> None:
    await run_service(program, "begin", directory)


async def run_service(program: str, phase: str, directory: Path, library: Path | None = None) -> None:
    """Run a phase of a service beside a node. `library` has the packages of a release."""
    module = f"tests.compatibility.programs.{program}"
    python = python_arguments(library, module) if library else ["-m", module]
    with Nodes(directory, has_coordinator=True) as nodes:
        await nodes.serve()
        await output_of(sys.executable, *python, phase, str(directory), nodes.url, str(PARTICIPANT_PORT))
        await nodes.shut_down()
