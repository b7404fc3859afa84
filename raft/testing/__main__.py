"""`python -m raft.testing` runs the simulator with its built-in key-value machine, and exits with status 1 if
a seed fails. A checkout has a fuller command line for contributors: `python -m tests.raft_simulator`."""

from __future__ import annotations

import argparse
import sys

from raft.testing.simulator import STEPS, run_seed


def seed_range(text: str) -> range:
    low, colon, high = text.partition(":")
    if not (colon and low.isdecimal() and high.isdecimal() and int(low) < int(high)):
        raise argparse.ArgumentTypeError(f"{text!r} is not A:B with A < B")
    return range(int(low), int(high))


def positive(text: str) -> int:
    if not text.isdecimal() or not int(text):
        raise argparse.ArgumentTypeError(f"{text!r} is not a number above 0")
    return int(text)


def make_parser(prog: str) -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog=prog, description="Simulates Raft clusters with faults: one seed is one run, the same each time."
    )
    which = parser.add_mutually_exclusive_group()
    which.add_argument("--seeds", type=seed_range, default=range(100), metavar="A:B", help="seeds A to B-1")
    which.add_argument("--seed", type=int, metavar="N", help="one seed")
    parser.add_argument("--steps", type=positive, default=STEPS, help=f"steps of each run ({STEPS})")
    return parser


def main(arguments: list[str] | None = None) -> int:
    options = make_parser("python -m raft.testing").parse_args(arguments)
    seeds = options.seeds if options.seed is None else [options.seed]
    failures = 0
    for seed in seeds:
        result = run_seed(seed, steps=options.steps)
        if result.violation:
            failures += 1
            print(f"seed {seed}: {result.violation}: {result.detail}", flush=True)
    print(f"{len(seeds)} seeds: {f'{failures} FAILED' if failures else 'no violation'}")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
