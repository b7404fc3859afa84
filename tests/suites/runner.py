"""Runs suites, goes on after a failure, and ends with a table of their results."""

import argparse
import multiprocessing
import os
import shlex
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
from tests.suites.changed import digest_of_inputs, git
from tests.suites.results import Attempt, Results
from tests.suites.table import SUITES, Suite
from tests.support.builds import built
from tests.support.cluster import netns
from tests.support.releases import PREVIOUS
from tools.release import ReleaseError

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
        *("--hypothesis-profile=thorough", *worker_options(suite)),
        *("--durations=5", "-o", "tmp_path_retention_policy=failed"),
    )


def worker_options(suite: Suite) -> list[str]:
    """Return the options of pytest-xdist. Without network namespaces, tests take turns with fixed ports."""
    if not suite.has_fixed_ports:
        return [f"-n{suite.workers}", f"--dist={suite.distribution}"]
    if not netns.missing():
        with suppress(ReleaseError):  # the tests that need this release will report it
            built(PREVIOUS.commit)  # pip has no network in a namespace
            python = netns.inside(["sh", "-c", 'ip link set lo up && exec "$0" "$@"', sys.executable])
            return [
                f"--tx={suite.workers}*popen//python={shlex.join(python)}",
                f"--dist={suite.distribution}",
            ]
    return [f"-n{suite.workers}", "--dist=loadfile"]


def call(*command: str) -> int:
    """Like `subprocess.call`, but after Ctrl-C it lets the tests stop their servers."""
    process = subprocess.Popen(command)
    try:
        return process.wait()
    finally:
        process.wait()


def current_commit() -> str:
    return git("describe", "--always", "--dirty", "--exclude=*", check=False).strip() or "unknown"


def run_suite(name: str, results: Results, run: RunTests) -> None:
    earlier = results.attempts()
    print(f"\n{'Resuming' if earlier else 'Running'} the suite {name}", flush=True)
    attempt, begun = Attempt(current_commit(), 0, "interrupted", digest_of_inputs(name)), time.monotonic()
    results.save([*earlier, attempt])  # in case this process is killed
    try:
        status = run(name, ["-p", "tests.suites.plugin", f"--results={results.directory.resolve()}"])
        none_left = status == ExitCode.NO_TESTS_COLLECTED and results.outcomes()
        attempt = attempt._replace(result="passed" if status == ExitCode.OK or none_left else "FAILED")
    finally:
        results.save([*earlier, attempt._replace(seconds=time.monotonic() - begun)])


def run_in_turn(suites: dict[str, Results], run: RunTests) -> None:
    with suppress(KeyboardInterrupt):
        for name, results in suites.items():
            run_suite(name, results, run)


def run_side_by_side(first: dict[str, Results], background: dict[str, Results], run: RunTests) -> None:
    """Give the background suites the CPU time that the others leave, and show their output afterwards."""

    def run_in_background() -> None:
        os.nice(19)
        os.dup2(output.fileno(), 1)
        os.dup2(output.fileno(), 2)
        # A test may get almost no CPU time for as long as another suite runs.
        run_in_turn(
            background, lambda name, options: run(name, [*options, "-o", "faulthandler_timeout=7200"])
        )

    RESULTS.mkdir(exist_ok=True)
    log = RESULTS / "background.log"
    print(f"Running {', '.join(background)} in the background, with the output in {log}", flush=True)
    with log.open("w") as output:
        process = multiprocessing.get_context("fork").Process(target=run_in_background)
        process.start()
    run_in_turn(first, run)
    while process.is_alive():
        with suppress(KeyboardInterrupt):  # it gets the signal too
            process.join()
    print(log.read_text("utf-8", "replace"), end="")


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
        for name, results in suites.items():
            if results.has_passed_with(digest_of_inputs(name)):
                print(
                    f"The suite {name} has passed with these files. To repeat it, remove {results.directory}"
                )
            else:
                results.clear()
    due = {name: results for name, results in suites.items() if not results.has_passed()}
    computing = {name: due.pop(name) for name in [*due] if name in SUITES and SUITES[name].only_computes}
    if due and computing:
        run_side_by_side(due, computing, run)
    else:
        run_in_turn(due or computing, run)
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
