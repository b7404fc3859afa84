"""Run many seeds. Print those that fail, with their errors."""

import argparse
import sys
import time

from tests.coordinator.bank.simulation import simulate


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.coordinator.bank", description=__doc__)
    parser.add_argument("--seed", type=int, default=1, help="the first one (%(default)s)")
    parser.add_argument("--seeds", type=int, default=1, help="how many (%(default)s)")
    arguments = parser.parse_args()
    begin_s = time.monotonic()
    wrong = 0
    for seed in range(arguments.seed, arguments.seed + arguments.seeds):
        problems = simulate(seed)
        wrong += bool(problems)
        for problem in problems:
            print(f"seed {seed}: {problem}", flush=True)
    print(f"{arguments.seeds} seeds in {time.monotonic() - begin_s:.0f} s, {wrong} went wrong")
    return 1 if wrong else 0


if __name__ == "__main__":
    sys.exit(main())
