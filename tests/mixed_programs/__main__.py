import argparse
import logging
import sys
import tempfile
from collections import Counter
from pathlib import Path

from tests.mixed_programs.ledger import Violation
from tests.mixed_programs.rows import RowSimulation
from tests.mixed_programs.silent_canary import SilentCanary
from tests.mixed_programs.simulation import Simulation


def main() -> int:
    parser = argparse.ArgumentParser(
        "python -m tests.mixed_programs", description="Simulate members that run different programs."
    )
    parser.add_argument("--seeds", default="0:100", metavar="FIRST:END", help="default: %(default)s")
    parser.add_argument("--log", action="store_true", help="show the members' logs")
    parser.add_argument("--silent", action="store_true", help="a canary whose bug only a digest shows")
    parser.add_argument("--rows", action="store_true", help="RowMachines, with repeated proposals")
    options = parser.parse_args()
    simulation, flag = (SilentCanary, " --silent") if options.silent else (Simulation, "")
    if options.rows:
        simulation, flag = RowSimulation, " --rows"
    logging.basicConfig(level=logging.INFO if options.log else logging.CRITICAL, format="%(message)s")
    counts: Counter[str] = Counter()
    for seed in range(*map(int, options.seeds.split(":"))):
        with tempfile.TemporaryDirectory() as directory:
            try:
                counts += simulation(seed, Path(directory)).run()
            except Violation as violation:
                counts["violations"] += 1
                print(f"{violation}\n  {parser.prog}{flag} --seeds {seed}:{seed + 1} --log", flush=True)
    for name, number in sorted(counts.items()):
        print(f"{name:<28}{number:>8}")
    return 1 if counts["violations"] else 0


if __name__ == "__main__":
    sys.exit(main())
