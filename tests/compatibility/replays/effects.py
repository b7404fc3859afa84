"""Runs the workflows of programs.py through all scenarios, and collects their effects."""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path

from tests.compatibility.nodes import output_of
from tests.support.releases import python_arguments

WORKER = "tests.compatibility.replays.worker"
PROCESSES = {
    "begin": {"original": ("suspension", "restart", "deploy"), "deployed": ("revert",)},
    "finish": {"original": ("restart", "revert"), "deployed": ("deploy",)},
}
"""The scenarios of each phase and version of the code. In `revert`, a deploy is rolled back."""


async def effects(url: str, directory: Path, **libraries: Path) -> dict[str, str]:
    """Return the effects and the outcome of each case. `libraries` has those of a release, by phase."""
    for phase, versions in PROCESSES.items():
        python = python_arguments(libraries[phase], WORKER) if phase in libraries else ["-m", WORKER]
        command = f"PHASE={phase}", sys.executable, *python, url, str(directory)
        await asyncio.gather(
            *(output_of("env", f"CODE={code}", *command, *scenarios) for code, scenarios in versions.items())
        )
    return read_effects(directory)


def read_effects(directory: Path) -> dict[str, str]:
    return {file.name: ", ".join(sorted(file.read_text().splitlines())) for file in directory.glob("*.*.*")}
