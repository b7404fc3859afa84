"""python -m tests.raft_simulator: run the simulator.

--seeds 0:5000                run a range of seeds; exit status 1 if any fails
--seed 17 --trace             run one, and print its events
--seed 17 --without crashes   run one without some of its faults (--list-parts)
--plant NAME --seeds 0:100    run with a planted bug, which must be found (--list-plants)

For each failing seed it prints a command that runs it again. For the first few of them it prints a second
one, for the smallest run that it could find that fails in the same way.
"""

import argparse
import json
import os
import subprocess
import sys
import time
from dataclasses import replace

from raft.testing.faults.parts import PARTS
from raft.testing.simulator import STEPS, Result
from raft.testing.trace import TextTrace
from tests.raft_simulator.case import Case
from tests.raft_simulator.minimise import minimise
from tests.raft_simulator.planted_bugs.catalog import PLANTED_BUGS
from tests.raft_simulator.summary import (
    Summary,
    as_json,
    missing_coverage,
    run_as_json,
    run_range,
    table,
)

PROGRESS_SEEDS = 500
"""Seeds between two lines of progress in a log file."""

MINIMISED_MAX = 3
"""Default number of failures to shrink. Each takes up to a minute."""


def main(arguments: list[str] | None = None) -> int:
    options = _parse(arguments)
    if options.list_bugs:
        for name, bug in PLANTED_BUGS.items():
            print(f"{name:30} {bug.about}")
        return 0
    if options.list_parts:
        print("\n".join(PARTS))
        return 0
    if options.trace:
        return _trace(options)
    seeds = range(options.seed, options.seed + 1) if options.seed is not None else options.seeds
    try:
        return _run(options, seeds)
    except KeyboardInterrupt:
        return 130


def seed_range(text: str) -> range:
    low, colon, high = text.partition(":")
    if not (colon and low.isdecimal() and high.isdecimal() and int(low) < int(high)):
        raise argparse.ArgumentTypeError(f"{text!r} is not A:B with A < B")
    return range(int(low), int(high))


def positive(text: str) -> int:
    if not text.isdecimal() or not int(text):
        raise argparse.ArgumentTypeError(f"{text!r} is not a number above 0")
    return int(text)


def _parse(arguments: list[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m tests.raft_simulator",
        description="Simulates Raft clusters with faults: one seed is one run, the same each time.",
    )
    which = parser.add_mutually_exclusive_group()
    which.add_argument("--seeds", type=seed_range, default=range(100), metavar="A:B", help="seeds A to B-1")
    which.add_argument("--seed", type=int, metavar="N", help="one seed")
    parser.add_argument("--steps", type=positive, default=STEPS, help=f"steps of each run ({STEPS})")
    parser.add_argument("--jobs", type=positive, default=os.cpu_count() or 1, help="worker processes")
    parser.add_argument("--plant", dest="bug", metavar="NAME", help="run with this planted bug")
    parser.add_argument(
        "--indirect",
        action="store_true",
        help="with --plant: disable the invariants that check for the bug directly",
    )
    parser.add_argument("--list-plants", dest="list_bugs", action="store_true", help="list the planted bugs")
    parser.add_argument(
        "--without",
        type=_parts,
        default=(),
        metavar="PART,...",
        help="leave out these parts of a seed's plan",
    )
    parser.add_argument("--list-parts", action="store_true", help="list the parts of a plan")
    parser.add_argument(
        "--minimise",
        type=int,
        default=MINIMISED_MAX,
        metavar="N",
        help=f"how many failures to shrink ({MINIMISED_MAX})",
    )
    parser.add_argument("--trace", action="store_true", help="with --seed: print every event of the run")
    parser.add_argument("--heartbeats", action="store_true", help="with --trace: heartbeats too")
    parser.add_argument("--json", action="store_true", help="print the summary as one JSON object")
    parser.add_argument("--each", action="store_true", help="print each run's counters, as JSON lines")
    options = parser.parse_args(arguments)
    if options.trace and options.seed is None:
        parser.error("--trace needs --seed")
    if options.indirect and not options.bug:
        parser.error("--indirect needs --plant")
    if options.bug and options.bug not in PLANTED_BUGS:
        parser.error(f"no such plant: {options.bug}; choose from {', '.join(sorted(PLANTED_BUGS))}")
    return options


def _parts(text: str) -> tuple[str, ...]:
    names = tuple(text.split(","))
    for name in names:
        if name not in PARTS:
            raise argparse.ArgumentTypeError(f"no such part: {name}; choose from {', '.join(PARTS)}")
    return names


def _case(options: argparse.Namespace) -> Case:
    return Case(
        seed=options.seed or 0,
        steps=options.steps,
        bug=options.bug or "",
        indirect=options.indirect,
        without=options.without,
    )


def _trace(options: argparse.Namespace) -> int:
    trace = TextTrace(sys.stdout, heartbeats=options.heartbeats)
    try:
        result = _case(options).simulation(trace).run()
        print(
            f"{result.step} steps, trace hash {result.trace_hash:08x}: {result.violation or 'no violation'}"
        )
        sys.stdout.flush()
    except BrokenPipeError:
        # The reader has seen enough, as with `| head`. Nothing may complain at exit either.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return 0
    return 1 if result.violation else 0


def _run(options: argparse.Namespace, seeds: range) -> int:
    summary, started, case = Summary(), time.monotonic(), _case(options)
    # With JSON, standard output has nothing else.
    out = sys.stderr if options.json or options.each else sys.stdout
    progress = _Progress(len(seeds))
    minimise_left = options.minimise
    for results in run_range(seeds, case, jobs=options.jobs):
        summary.add(results)
        for result in results:
            if options.each:
                print(json.dumps(run_as_json(result)), flush=True)
            if result.violation:
                failed = replace(case, seed=result.seed)
                print(_reproduce("REPRODUCE", failed, result), file=out, flush=True)
                if minimise_left > 0:
                    minimise_left -= 1
                    print(_reproduce("MINIMISED", *minimise(failed, result)), file=out, flush=True)
        progress.show(summary.seeds)
    seconds = time.monotonic() - started
    coverage_gap = None if case.bug or case.without else missing_coverage(summary)
    if options.json:
        print(json.dumps(as_json(summary, seconds)))
    else:
        verdict = f"{len(summary.failures)} FAILED" if summary.failures else "no violation"
        print("\n".join(table(summary)), file=out)
        print(f"{summary.seeds} seeds in {seconds:.1f} s: {verdict}", file=out)
    if coverage_gap:
        print(coverage_gap, file=out)
    return 1 if summary.failures else 0


class _Progress:
    """Shows how far a long run is: one changing line on a terminal, a line now and then in a log file."""

    def __init__(self, total: int) -> None:
        self._total = total
        self._terminal = sys.stderr.isatty()
        self._shown = 0

    def show(self, done: int) -> None:
        if self._terminal:
            end = "\n" if done == self._total else ""
            print(f"\r{done}/{self._total} seeds", end=end, file=sys.stderr, flush=True)
        elif done - self._shown >= PROGRESS_SEEDS:
            self._shown = done
            print(f"{done}/{self._total} seeds", file=sys.stderr, flush=True)


def _reproduce(what: str, case: Case, result: Result) -> str:
    command = f"python -m tests.raft_simulator {case.arguments}"
    return f"{what}: {command}  # {_commit()}{result.violation}: {result.detail}"


def _commit() -> str:
    """Return the commit of the running code, with a space, or "" if there is none."""
    here = os.path.dirname(os.path.abspath(__file__))
    try:
        found = subprocess.run(
            ["git", "-C", here, "rev-parse", "--short", "HEAD"],
            capture_output=True,
            text=True,
            check=True,
            timeout=10,
        )
    except OSError, subprocess.SubprocessError:
        return ""
    return found.stdout.strip() + " "


if __name__ == "__main__":
    sys.exit(main())
