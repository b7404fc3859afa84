"""Run the same programs with two versions, and show how their outputs differ.

The exit status is 1 if a program fails with the newer version, or if CHANGELOG.md does not explain a
difference. design/releasing.md has the rules.
"""

from __future__ import annotations

import argparse
import asyncio
import shutil
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from tests.compatibility.replays.comparison import CHECKOUT, changes_between, judge
from tests.compatibility.replays.runs import NAMES, Member
from tests.support import ROOT
from tests.support.builds import built
from tests.support.cluster.cluster import HANG_S, ClusterError
from tests.support.releases import since
from tools.release import ReleaseError

RELEASES = {release.version: release for release in since("0.4.0")}
VERSIONS = [*RELEASES, CHECKOUT]


def parse(argv: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser("python -m tests.compatibility.replays", description=__doc__)
    parser.add_argument("old", nargs="?", choices=RELEASES, default=VERSIONS[-2], help="default: %(default)s")
    parser.add_argument("new", nargs="?", choices=VERSIONS, default=CHECKOUT, help="default: %(default)s")
    parser.add_argument(
        "--only", nargs="+", choices=NAMES, default=NAMES, metavar="PROGRAM", help="any of %(choices)s"
    )
    parser.add_argument(
        "--timeout", type=float, default=HANG_S, help="seconds until an application counts as frozen"
    )
    parser.add_argument("--verbose", action="store_true", help="also show outputs that are the same")
    arguments = parser.parse_args(argv)
    if VERSIONS.index(arguments.old) > VERSIONS.index(arguments.new):
        parser.error("name the older version first")
    return arguments


async def compare(arguments: argparse.Namespace, work: Path) -> list[str]:
    """Print a verdict for each program, and return the names of those that do not pass."""
    changes = changes_between((ROOT / "CHANGELOG.md").read_text("utf-8"), arguments.old, arguments.new)
    before, after = (
        ROOT if each == CHECKOUT else built(RELEASES[each].commit) for each in (arguments.old, arguments.new)
    )
    failed = []
    with Member(work / "old", before) as old, Member(work / "new", after) as new:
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
    print(f"Comparing {arguments.old} (-) with {arguments.new} (+), in {work}", flush=True)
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
