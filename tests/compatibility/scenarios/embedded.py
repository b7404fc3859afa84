"""The data directories of a program that embeds the Raft library: programs/lending.py."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any

from tests.compatibility.nodes import FIRST_MEMBER_PORT, output_of


async def create(directory: Path) -> Any:
    return await run_program("begin", directory)


async def run_program(phase: str, directory: Path) -> Any:
    """Run a phase, and return the id, the state and the digest of each member."""
    addresses = (f"127.0.0.1:{FIRST_MEMBER_PORT + number}" for number in range(2))
    program = sys.executable, "-m", "tests.compatibility.programs.lending"
    return json.loads(await output_of(*program, phase, str(directory), *addresses))
