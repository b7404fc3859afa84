"""demo: shows what clients experience while something breaks."""

from __future__ import annotations

import argparse
from typing import Any, Final

from quorumlog_cli.commands.arguments import add_global_options
from quorumlog_cli.commands.exits import UsageError

_HELP: Final = """\
Start a cluster of its own, break something, show what clients are told meanwhile, check it, and end all of
it. This takes less than a minute.

  saga        orders from two services, kills the node that works on it, and lets another one finish
  3pc         shows in a model, without a cluster, where two-phase and three-phase commit fail
  patterns    shows what two-phase commit, XA, TCC, sagas and others leave behind when something breaks, and
              leaves a page on which you choose what breaks, and when

The others show which nodes answer and which refuse, and leave an HTML file with a picture:

  partition   cuts five nodes into two and three, with the leader on the small side
  failover    kills the leader under load
  semisync    demands that all replicas have each write, and loses one
"""

_EXAMPLES: Final = """\
examples:
  quorumlog demo saga
  quorumlog demo partition --report cut.html
  quorumlog demo patterns --cut order --step 4
"""

_STORIES: Final = ("saga", "3pc", "patterns", "partition", "failover", "semisync")
_BREAKABLE: Final = ("coordinator", "order", "stock", "payment")


def add_arguments(subparsers: Any) -> None:
    """Register demo."""
    parser = subparsers.add_parser(
        "demo",
        help="show what clients experience while something breaks",
        description=_HELP,
        epilog=_EXAMPLES,
    )
    parser.add_argument("name", choices=_STORIES, metavar="|".join(_STORIES))
    parser.add_argument(
        "--report",
        metavar="FILE",
        help="where the HTML goes (default: demo-NAME.html here, or in build/ of a source tree)",
    )
    parser.add_argument("--short", action="store_true", help="as short as it can be: for tests")
    of_patterns = parser.add_argument_group(
        "options of patterns (with -o json, it prints what happens as JSON)"
    )
    what = of_patterns.add_mutually_exclusive_group()
    for name, does in (("--kill", "kill"), ("--cut", "cut off from the network")):
        what.add_argument(
            name,
            choices=_BREAKABLE,
            metavar="WHAT",
            help=f"what to {does}: coordinator, order, stock or payment",
        )
    of_patterns.add_argument(
        "--step",
        type=int,
        choices=range(1, 5),
        help="when: after the part of order (1), stock (2) or payment (3), or when order has heard "
        "that all are ready (4)",
    )
    add_global_options(parser, with_defaults=False, asks_endpoints=False)
    parser.set_defaults(run=run_demo)


def run_demo(args: argparse.Namespace) -> int:
    from quorumlog_cli.demo.commit_protocols import Fault
    from quorumlog_cli.demo.run import run, run_patterns

    if args.name == "patterns":
        fault = Fault("cut" if args.cut else "crash", args.cut or args.kill or "coordinator", args.step or 3)
        return run_patterns(fault, args.report, as_json=args.output == "json")
    if args.kill or args.cut or args.step:
        raise UsageError(f"--kill, --cut and --step belong to `demo patterns`, not to `demo {args.name}`")
    return run(args.name, args.report, is_short=args.short)
