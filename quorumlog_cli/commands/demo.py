"""demo: shows what clients see during a failure."""

import argparse
from typing import Any, Final

from quorumlog_cli.console.arguments import add_global_options
from quorumlog_cli.console.exits import UsageError
from quorumlog_cli.console.output import JSON_FORMATS

_HELP: Final = """\
Inject a failure, show what clients see meanwhile, check the result, and clean up. A demo uses a temporary
cluster or a simulation, never your own cluster, and takes less than a minute.

Distributed transactions:
  saga        runs an order across two services, kills the node that executes it, and lets another finish it
  3pc         shows in a model where two-phase and three-phase commit fail
  patterns    compares what 2PC, 3PC, XA, TCC, sagas and messages do to an order during a failure and
              afterwards, and writes an HTML page on which you choose what fails, and when

The Raft log. These show which nodes serve and which refuse, and write an HTML report with a timeline:
  partition   partitions five nodes into two and three, with the leader in the minority, while clients
              write, transfer money and place orders
  failover    kills the leader under load
  semisync    requires every replica to acknowledge each write (semi-sync), and then kills one
"""

_EXAMPLES: Final = """\
examples:
  quorumlog demo saga
  quorumlog demo partition --report cut.html
  quorumlog demo patterns --cut order --step 4
"""

DEMOS: Final = ("saga", "3pc", "patterns", "partition", "failover", "semisync")
_BREAKABLE: Final = ("coordinator", "order", "stock", "payment")


def add_arguments(subparsers: Any) -> None:
    parser = subparsers.add_parser(
        "demo",
        help="show what clients see during a failure",
        description=_HELP,
        epilog=_EXAMPLES,
    )
    parser.add_argument("name", choices=DEMOS, metavar="|".join(DEMOS), help="the demo to run")
    parser.add_argument(
        "--report",
        metavar="FILE",
        help="where to write the HTML report (default: demo-NAME.html in build/ of a clone, or else in the "
        "current directory)",
    )
    parser.add_argument("--short", action="store_true", help="shorten every phase, for tests")
    pattern_options = parser.add_argument_group(
        "options of patterns", "With `-o json`, this demo prints what happens as JSON."
    )
    fault_options = pattern_options.add_mutually_exclusive_group()
    for name, verb in (("--kill", "kill"), ("--cut", "cut off from the network")):
        fault_options.add_argument(
            name,
            choices=_BREAKABLE,
            metavar="WHAT",
            help=f"what to {verb}: coordinator, order, stock or payment",
        )
    pattern_options.add_argument(
        "--step",
        type=int,
        choices=range(1, 5),
        help="when the failure happens: after the order service (1), stock (2) or payment (3) has done its "
        "part, or when all three have agreed, but only the order service has been told (4)",
    )
    add_global_options(parser, with_defaults=False, uses_endpoints=False)
    parser.set_defaults(run=run_demo)


def run_demo(args: argparse.Namespace) -> int:
    from quorumlog_cli.demo.commit_protocols import Fault
    from quorumlog_cli.demo.run import DEFAULT_FAULT, run, run_patterns

    fault = None
    if args.kill or args.cut or args.step:
        node = args.cut or args.kill or DEFAULT_FAULT.node
        fault = Fault("cut" if args.cut else "crash", node, args.step or DEFAULT_FAULT.after)
    if args.name == "patterns":
        return run_patterns(fault, args.report, as_json=args.output in JSON_FORMATS)
    if fault:
        raise UsageError(f"--kill, --cut and --step belong to `demo patterns`, not to `demo {args.name}`")
    return run(args.name, args.report, is_short=args.short)
