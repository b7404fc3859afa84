"""Compares random histories of several stores with a model and with each other.

tests/kvstore/differential.py describes the histories. --processes compares real members with a real etcd
instead, as tests/soak/beside_etcd.py does. If a seed fails, the run prints it and keeps its files.
"""

import argparse
import asyncio
import random
import shutil
import sys
import time
from pathlib import Path
from typing import Any

from tests.kvstore.differential import run_history
from tests.soak import common
from tests.soak.beside_etcd import beside_etcd

WRITES = 1000


async def in_one_process(seed: int, directory: Path) -> int:
    return await asyncio.to_thread(run_history, seed, directory)


async def in_processes(seed: int, directory: Path) -> int:
    async with beside_etcd(directory, seed) as history:
        await history.run(WRITES)
        return history.writes


async def soak(arguments: argparse.Namespace, directory: Path) -> dict[str, Any]:
    end_s = time.monotonic() + arguments.minutes * 60
    seed = first = random.randrange(10**9) if arguments.seed is None else arguments.seed
    run = in_processes if arguments.processes else in_one_process
    commands = 0
    while time.monotonic() < end_s:
        place = directory / str(seed)
        try:
            commands += await run(seed, place)
        except Exception as error:
            command = f"python -m tests.soak.differential --seed {seed}{' --processes' * arguments.processes}"
            raise AssertionError(f"{type(error).__name__}: {error}\nREPRODUCE: {command}") from error
        shutil.rmtree(place)
        seed += 1
    return {"first_seed": first, "histories": seed - first, "commands": commands, "violations": 0}


def main() -> int:
    parser = common.parser_of("differential", __doc__)
    parser.add_argument("--minutes", type=float, default=10)
    parser.add_argument("--seed", type=int, help="the seed of the first history (default: random)")
    parser.add_argument("--processes", action="store_true", help="compare real members with an etcd")
    arguments = parser.parse_args()
    return common.run(arguments, "differential", lambda directory: soak(arguments, directory))


if __name__ == "__main__":
    sys.exit(main())
