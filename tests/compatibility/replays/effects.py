"""Runs the workflows of programs.py through all scenarios, and collects their effects."""

import asyncio
import sys
from pathlib import Path

from tests.compatibility.nodes import output_of
from tests.support.releases import python_arguments

WORKER = "tests.compatibility.replays.worker"
PHASES = {
    "suspend": {"original": ("suspension",)},
    "begin": {"original": ("restart", "deploy"), "deployed": ("revert",)},
    "finish": {"original": ("restart", "revert"), "deployed": ("deploy",)},
}
"""The scenarios of each phase and version of the code. In `revert`, a deploy is rolled back. The phase
`suspend` both begins and finishes its workflows."""


async def effects(url: str, directory: Path, *phases: str, library: Path | None = None) -> dict[str, str]:
    """Run these phases, or all, and return the effects and the outcome of each case. `library` has the
    packages of a release."""
    python = python_arguments(library, WORKER) if library else ["-m", WORKER]
    for phase in phases or PHASES:
        variable = f"PHASE={'finish' if phase == 'finish' else 'begin'}"
        command = variable, sys.executable, *python, url, str(directory)
        await asyncio.gather(
            *(output_of("env", f"CODE={code}", *command, *each) for code, each in PHASES[phase].items())
        )
    return {file.name: ", ".join(sorted(file.read_text().splitlines())) for file in directory.glob("*.*.*")}
