"""Run the same programs with the previous release and with the checkout, and show how their outputs differ.

The exit status is 1 if a program fails with the checkout, or if CHANGELOG.md does not explain a
difference. design/releasing.md has the rules.
"""

import argparse
import asyncio
import shutil
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from tests.compatibility.changelog import entries, unreleased
from tests.compatibility.replays.comparison import judge
from tests.compatibility.replays.runs import NAMES, Member
from tests.support import ROOT
from tests.support.builds import built
from tests.support.cluster.cluster import HANG_S, ClusterError
from tests.support.releases import PREVIOUS
from tools.release import ReleaseError


def parse(argv: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser("python -m tests.compatibility.replays", description=__doc__)
    parser.add_argument(
        "--only", nargs="+", choices=NAMES, default=NAMES, metavar="PROGRAM", help="any of %(choices)s"
    )
    parser.add_argument(
        "--timeout", type=float, default=HANG_S, help="seconds until an application counts as frozen"
    )
    parser.add_argument("--verbose", action="store_true", help="also show outputs that are the same")
    return parser.parse_args(argv)


async def compare(arguments: argparse.Namespace, work: Path) -> list[str]:
    """Print a verdict for each program, and return the names of those that do not pass."""
    changes = entries(unreleased())
    failed = []
    with Member(work / "old", built(PREVIOUS.commit)) as old, Member(work / "new", ROOT) as new:
        await asyncio.gather(old.serve(), new.serve())
        for name in dict.fromkeys(arguments.only):
            was, now = await asyncio.gather(*(member.run(name, arguments.timeout) for member in (old, new)))
            verdict = judge(name, was, now, changes)
            print(verdict.text, flush=True)
            if arguments.verbose and was == now:
                print(*(f"     {line}" for line in now.lines), sep="\n")
            if not verdict.passes:
                failed.append(name)
    return failed


def main(argv: Sequence[str] | None = None) -> int:
    arguments = parse(argv)
    work = Path(tempfile.mkdtemp(prefix="quorumlog-comparison-"))
    print(f"Comparing {PREVIOUS} (-) with the checkout (+), in {work}", flush=True)
    try:
        failed = asyncio.run(compare(arguments, work))
    except (ReleaseError, ClusterError) as error:
        print(f"Cannot compare: {error}", file=sys.stderr)
        return 2
    if failed:
        print(f"Not passed: {', '.join(failed)}. Their standard error and files are in {work}")
        return 1
    shutil.rmtree(work)
    print("All programs have passed.")
    return 0


if __name__ == "__main__":
    sys.exit(main())
