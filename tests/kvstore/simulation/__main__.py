"""Run many seeds, or show one.

python -m tests.kvstore.simulation --seeds 0:100
python -m tests.kvstore.simulation --seeds 7 --trace | less -S

Exit status 1 if a seed finds a violation.
"""

from __future__ import annotations

import argparse
import sys
from collections import Counter

from raft.testing.runs.trace import TextTrace
from tests.kvstore.simulation.world import STEPS, run_store_seed


def seeds(text: str) -> range:
    first, _, end = text.partition(":")
    return range(int(first), int(end) if end else int(first) + 1)


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.kvstore.simulation",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--seeds", type=seeds, default=range(20), metavar="FIRST:END")
    parser.add_argument("--steps", type=int, default=STEPS)
    parser.add_argument("--semi-sync", action="store_true", help="add ack policies and a distant member")
    parser.add_argument("--trace", action="store_true", help="print every event")
    arguments = parser.parse_args()
    trace = TextTrace(sys.stdout) if arguments.trace else None
    counts: Counter[str] = Counter()
    violations = 0
    for seed in arguments.seeds:
        result = run_store_seed(seed, steps=arguments.steps, trace=trace, semi_sync=arguments.semi_sync)
        counts += result.counts
        if result.violation:
            violations += 1
            print(f"seed {seed}: {result.violation}: {result.detail}", flush=True)
    for name, count in sorted(counts.items()):
        if name.startswith("clients: "):
            print(f"{name.removeprefix('clients: '):<44} {count}")
    print(f"{len(arguments.seeds)} seeds, {violations} violations")
    return 1 if violations else 0


if __name__ == "__main__":
    sys.exit(main())
