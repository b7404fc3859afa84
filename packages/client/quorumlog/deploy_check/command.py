"""The command `quorumlog check-deploy`: its arguments and its exit status.

It also works without the server, as `python -m quorumlog check-deploy`, so it imports nothing from its
command line.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import sys
from collections.abc import Sequence
from typing import Final

from .report import Report, printable
from .supervisor import check
from .verdicts import CheckFailed, Job

TIMEOUT_S: Final = 10.0
TIMEOUT_S_MAX: Final = 86_400

_DESCRIPTION = """\
Replay the journals of a service's open workflows with the code at hand, and list those that would halt.
Run it in the service's environment, before you deploy. It reads with the worker's own addresses and token.

It claims and writes nothing, runs no step or undo, and calls no other workflow. It never unwinds a waiting
workflow, so no `finally` or `__exit__` runs early. But code outside steps does run: the module is imported,
and each function runs as far as its journal goes. Start-up hooks, such as a lifespan, do not run.
"""

_EPILOG = """\
verdicts:
  would halt      a worker with this code cannot resume it
  not checked     the check cannot tell, for example because code outside steps hangs
  at risk         it replays, but halts if it is rolled back, or if changed data reaches a later step
  already halted  it had halted before this deploy
  passed          it replays up to its next step or wait

exit status:
  0  every workflow was checked, and this deploy would halt none
  1  a workflow would halt
  2  bad argument, the service cannot be imported, or its token is refused
  3  none was found to halt, but not all could be checked, or the cluster does not know the service

examples:
  PROGRAM shop.workflows:flows
  PROGRAM shop.workflows:flows --function order --json
"""

_UNKNOWN_SERVICE: Final = (
    "the cluster has no workers, schedules or open workflows of the service {service}, so nothing was"
    " checked. Check that name and the coordinator's address. For a first deploy, add --allow-unknown"
)


def main(arguments: Sequence[str], program: str) -> int:
    """Run the command, and return the exit status. `program` is how users call it."""
    args, report, is_usage = build_parser(program).parse_args(arguments), Report(), False
    try:
        asyncio.run(check(Job(args.workflows, args.timeout, args.function), report, is_verbose=args.verbose))
        if not (report.is_in_use or args.allow_unknown):
            raise CheckFailed(_UNKNOWN_SERVICE.format(service=report.service))
    except CheckFailed as error:
        report.error, is_usage = str(error), error.is_usage
    except KeyboardInterrupt:
        return 130
    finally:
        report.end_progress()
    if args.json:
        sys.stdout.write(json.dumps(report.as_json()) + "\n")
    elif report.checked or not report.error:
        sys.stdout.write(report.as_text())
    if report.error:
        sys.stderr.write(f"{program}: {printable(report.error)}\n")
    if report.counts["would_halt"] or (args.strict and report.counts["at_risk"]):
        return 1
    return 2 if is_usage else 3 if report.error or report.counts["unchecked"] else 0


def build_parser(program: str) -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog=program,
        description=_DESCRIPTION,
        epilog=_EPILOG.replace("PROGRAM", program),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("workflows", metavar="WORKFLOWS", help="the service's Workflows or SyncWorkflows, as MODULE:NAME")
    text = "only check this function, if other programs run the rest; may be repeated (default: all)"
    add("--function", action="append", default=[], metavar="NAME", help=text)
    add("--strict", action="store_true", help="also exit with 1 if a workflow is at risk")
    add("--allow-unknown", action="store_true", help="pass if the cluster does not know the service")
    text = f"give a replay up after this time without progress (default: {TIMEOUT_S:g})"
    add("--timeout", type=_seconds, default=TIMEOUT_S, metavar="SECONDS", help=text)
    add("--json", action="store_true", help="print JSON, with the ids of all workflows that have not passed")
    add("--verbose", action="store_true", help="show what the service's code prints and logs")
    return parser


def _seconds(text: str) -> float:
    try:
        if 0 < (seconds := float(text)) <= TIMEOUT_S_MAX:
            return seconds
    except ValueError:
        pass
    raise argparse.ArgumentTypeError(f"must be a number above 0 and up to {TIMEOUT_S_MAX}")
