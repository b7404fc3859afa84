"""A node with the journals of the workflows in replays/programs.py, each stopped halfway."""

from __future__ import annotations

import shutil
import tempfile
from pathlib import Path

from tests.compatibility.nodes import Nodes
from tests.compatibility.replays.effects import effects


async def create(directory: Path) -> dict[str, str]:
    """Return the effects that the workflows have if the same release finishes them."""
    await run_phase("begin", directory)
    shutil.rmtree(directory / "n1" / "state")  # the log rebuilds it, and takes a quarter of the space
    with tempfile.TemporaryDirectory() as copy:
        shutil.copytree(directory, copy, dirs_exist_ok=True)
        return await run_phase("finish", Path(copy))


async def run_phase(phase: str, directory: Path) -> dict[str, str]:
    with Nodes(directory, has_coordinator=True) as nodes:
        await nodes.serve()
        found = await effects(nodes.url, directory / "effects", phase)
        await nodes.shut_down()
    return found
