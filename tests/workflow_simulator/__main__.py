"""python -m tests.workflow_simulator: run the simulator of workflows.

--seeds 0:1000                run a range of seeds; exit status 1 if any fails
--seed 17 --trace             run one, and print its programs and events
--plant NAME --seeds 0:100    run with a planted bug, which must be found (--list-plants)
--actions                     add an operator who sends events, completes steps and runs them again

For each failing seed it prints a command that runs it again, and for the first one also its trace.
"""

import argparse
import gc
import os
import signal
import sys
import time
from collections import Counter
from contextlib import nullcontext

from tests.workflow_simulator.plants import PLANTS
from tests.workflow_simulator.simulation import simulate

COMMAND = "python -m tests.workflow_simulator"
PROGRESS_SEEDS = 500
"""Seeds between two lines of progress in a log file."""


def main(arguments=None):
    options = _parse(arguments)
    if options.list_plants:
        for name, plant in PLANTS.items():
            print(f"{name:26} {plant.__doc__}")
        return 0
    seeds = options.seeds if options.seed is None else range(options.seed, options.seed + 1)
    started, counts, failures = time.monotonic(), Counter(), 0
    conditions = {"with_actions": options.actions} | (
        PLANTS[options.plant].conditions if options.plant else {}
    )
    with PLANTS[options.plant]() if options.plant else nullcontext():
        for done, seed in enumerate(seeds, 1):
            result = simulate(seed, **conditions)
            counts += result.counts
            if options.trace or (result.violation and not failures):
                print(*result.lines(), sep="\n")
            if result.violation:
                failures += 1
                again = f"{COMMAND} --seed {seed} --trace" + f" --plant {options.plant}" * bool(options.plant)
                again += " --actions" * options.actions
                kind, text = result.violation
                print(f"REPRODUCE: {again}  # {kind}: {text.splitlines()[0]}", flush=True)
            _show_progress(done, len(seeds))
    print(", ".join(f"{name}: {round(number)}" for name, number in sorted(counts.items())))
    verdict = f"{failures} FAILED" if failures else "no violation"
    print(f"{len(seeds)} seeds in {time.monotonic() - started:.1f} s: {verdict}")
    return 1 if failures else 0


def _parse(arguments):
    parser = argparse.ArgumentParser(
        prog=COMMAND, description="Simulates workflows with faults: one seed is one run, the same each time."
    )
    which = parser.add_mutually_exclusive_group()
    which.add_argument("--seeds", type=_range, default=range(100), metavar="A:B", help="seeds A to B-1")
    which.add_argument("--seed", type=int, metavar="N", help="one seed")
    parser.add_argument("--plant", choices=PLANTS, metavar="NAME", help="run with this planted bug")
    parser.add_argument("--actions", action="store_true", help="add the actions of an operator")
    parser.add_argument("--list-plants", action="store_true", help="list the planted bugs")
    parser.add_argument("--trace", action="store_true", help="print the programs and events of each run")
    return parser.parse_args(arguments)


def _range(text):
    low, colon, high = text.partition(":")
    if not (colon and low.isdecimal() and high.isdecimal() and int(low) < int(high)):
        raise argparse.ArgumentTypeError(f"{text!r} is not A:B with A < B")
    return range(int(low), int(high))


def _show_progress(done, total):
    if os.isatty(2):
        print(f"\r{done}/{total} seeds", end="\n" * (done == total), file=sys.stderr, flush=True)
    elif done % PROGRESS_SEEDS == 0:
        print(f"{done}/{total} seeds", file=sys.stderr, flush=True)


if __name__ == "__main__":
    for number in (signal.SIGINT, signal.SIGPIPE):  # end without a traceback, as with `| head`
        signal.signal(number, signal.SIG_DFL)
    gc.freeze()  # collections need not look at the imported modules
    sys.exit(main())
