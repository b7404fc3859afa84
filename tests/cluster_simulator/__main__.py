"""Simulate clusters of the real server. The exit status is 1 if a seed finds a violation.

python -m tests.cluster_simulator --seeds 0:100
python -m tests.cluster_simulator --seed 7 --trace | less -S
"""

import argparse
import gc
import math
import sys
import time
from collections import Counter
from functools import partial

import ngrpc
from tests.cluster_simulator.loads import LOADS
from tests.cluster_simulator.planted_bugs import PLANTED_BUGS
from tests.cluster_simulator.simulation import run_seed

SEEDS_PER_REPORT = 20


def seeds(text):
    first, _, end = text.partition(":")
    return range(int(first), int(end) if end else int(first) + 1)


def parse_arguments():
    parser = argparse.ArgumentParser(
        prog="python -m tests.cluster_simulator",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--seeds", "--seed", type=seeds, default=range(10), metavar="FIRST[:END]")
    parser.add_argument("--minutes", type=float, default=math.inf, help="begin no seed after this real time")
    parser.add_argument("--trace", action="store_true", help="print the faults and the logs of all members")
    parser.add_argument("--counts", action="store_true", help="print how often each thing has happened")
    which = parser.add_mutually_exclusive_group()
    which.add_argument("--load", choices=LOADS, help="give all seeds this kind of load")
    which.add_argument("--plant", choices=PLANTED_BUGS, metavar="NAME", help="plant one of planted_bugs.py")
    return parser.parse_args()


def summary(counts):
    faults = sum(count for name, count in counts.items() if name.startswith("faults: "))
    return (
        f"{counts['seeds']} seeds, {counts['simulated seconds']} simulated seconds, {faults} faults, "
        f"{counts['violations']} violations; {time.process_time():.0f} s of CPU time"
    )


def main():
    arguments, counts = parse_arguments(), Counter()
    if ngrpc.WHY_GRPCIO:
        print(f"skipped, since the simulator needs ngrpc: {ngrpc.WHY_GRPCIO}")
        return 0
    end_s = time.monotonic() + 60 * arguments.minutes
    run = PLANTED_BUGS[arguments.plant].run if arguments.plant else partial(run_seed, load=arguments.load)
    for seed in arguments.seeds:
        result = run(seed, print if arguments.trace else None)
        gc.collect()  # it is disabled during a run
        counts.update(result.counts, seeds=1, violations=int(bool(result.violation)))
        if result.violation:
            print(f"seed {seed}: {result.violation}\n{result.detail}\n", flush=True)
        if time.monotonic() > end_s:
            break
        if counts["seeds"] % SEEDS_PER_REPORT == 0:
            print(f"so far: {summary(counts)}", file=sys.stderr)
    for name in sorted(counts) if arguments.counts else ():
        print(f"{name:<44} {counts[name]}")
    print(summary(counts))
    return 1 if counts["violations"] else 0


if __name__ == "__main__":
    sys.exit(main())
