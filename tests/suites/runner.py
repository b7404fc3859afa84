"""Runs suites in turn, goes on after a failure, and ends with a table of their results."""

from __future__ import annotations

import argparse
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from pytest import ExitCode

from quorumlog_cli.console.format import columns
from tests.suites.results import Attempt, Results
from tests.suites.table import SUITES

RESULTS: Final = Path(".test-results")

QUICK: Final = "quick"
"""The checks, and all tests that are not slow: what .ci/run runs."""

RunTests = Callable[[str, list[str]], int]


def run_tests(name: str, options: list[str]) -> int:
    """Install what a suite needs, and run it with these options of pytest. Return the exit status."""
    if name == QUICK:
        return call("tests/run", "--quick", *options)
    suite = SUITES[name]
    if suite.needs and call("tests/install-servers", *suite.needs.split()):
        return ExitCode.INTERNAL_ERROR
    return call(
        *("pytest", "-q", *options, f"--suites={name}", "-m", "slow or hypothesis"),
        *("--hypothesis-profile=thorough", f"-n{suite.workers}", f"--dist={suite.distribution}"),
        *("--durations=5", "-o", "tmp_path_retention_policy=failed"),
    )


def call(*command: str) -> int:
    """Like `subprocess.call`, but after Ctrl-C it lets the tests stop their servers."""
    process = subprocess.Popen(command)
    try:
        return process.wait()
    finally:
        process.wait()


def current_commit() -> str:
    described = ["git", "describe", "--always", "--dirty", "--exclude=*"]
    return subprocess.run(described, capture_output=True, text=True).stdout.strip() or "unknown"


def run_suite(name: str, results: Results, run: RunTests) -> None:
    earlier = results.attempts()
    print(f"\n{'Resuming' if earlier else 'Running'} the suite {name}", flush=True)
    attempt, begun = Attempt(current_commit(), 0, "interrupted"), time.monotonic()
    results.save([*earlier, attempt])  # in case this process is killed
    try:
        status = run(name, ["-p", "tests.suites.plugin", f"--results={results.directory.resolve()}"])
        none_left = status == ExitCode.NO_TESTS_COLLECTED and results.outcomes()
        attempt = attempt._replace(result="passed" if status == ExitCode.OK or none_left else "FAILED")
    finally:
        results.save([*earlier, attempt._replace(seconds=time.monotonic() - begun)])


def row(name: str, results: Results) -> list[str]:
    attempts = results.attempts()
    minutes, seconds = divmod(round(sum(each.seconds for each in attempts)), 60)
    counts = Counter(dict(results.outcomes()).values())
    return [
        name,
        ", ".join(dict.fromkeys(each.commit for each in attempts)) or "-",
        f"{minutes}:{seconds:02}",
        ", then ".join(each.result for each in attempts) or "not run",
        ", ".join(f"{count} {outcome}" for outcome, count in counts.most_common()) or "-",
        "" if results.has_passed() else f"./tests/run --suite {name} --resume",
    ]


def report(suites: dict[str, Results]) -> None:
    print()
    for results in suites.values():
        outcomes = results.outcomes()
        latest = dict(outcomes)
        for test in sorted({test for test, outcome in outcomes if outcome == "failed"}):
            print("FAILED" if latest[test] == "failed" else f"FAILED, then {latest[test]}:", test)
    header = ["SUITE", "COMMIT", "TIME", "RESULT", "TESTS", "TO REPEAT THE FAILURES"]
    print(*columns([header, *(row(*each) for each in suites.items())]), sep="\n")


def run_suites(names: Sequence[str], resume: bool, run: RunTests = run_tests) -> bool:
    """Return whether all these suites have passed."""
    suites = {name: Results(RESULTS / name) for name in names}
    if not resume:  # all at once, or resuming this run would count the passes of the one before
        for results in suites.values():
            results.clear()
    with suppress(KeyboardInterrupt):
        for name, results in suites.items():
            if not results.has_passed():
                run_suite(name, results, run)
    report(suites)
    return all(results.has_passed() for results in suites.values())


def main() -> int:
    names = [QUICK, *SUITES]
    parser = argparse.ArgumentParser("./tests/run", description=__doc__)
    which = parser.add_mutually_exclusive_group(required=True)
    which.add_argument(
        "--suite", nargs="+", action="extend", choices=names, metavar="NAME", help="%(choices)s"
    )
    which.add_argument("--all", dest="suite", action="store_const", const=names, help="run every suite")
    parser.add_argument("--resume", action="store_true", help="run only what has failed or not run")
    arguments = parser.parse_args()
    return 0 if run_suites(arguments.suite, arguments.resume) else 1


if __name__ == "__main__":
    sys.exit(main())
