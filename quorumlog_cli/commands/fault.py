"""fault show, cut, slow, flaky and heal: inject network faults into a member on this machine.

The commands talk to the member through the socket in its data directory.
"""

import argparse
from collections.abc import Mapping
from typing import Any, Final

from quorumlog_cli.console.arguments import add_command, add_group, argument_type, word
from quorumlog_cli.console.exits import Exit, complain
from quorumlog_cli.console.output import Output
from quorumlog_cli.console.runner import print_locally
from quorumlog_server.faults.client import (
    DELAY_MS_MAX,
    LOSS_PERCENT_MAX,
    NoAnswer,
    NotRunning,
    PendingRequest,
    delay_ms,
    describe_counters,
    loss_percent,
    peer_name,
)

_HELP = """\
Inject network faults into the traffic between a member on this machine and its peers: Raft messages,
forwarded requests and snapshots. DIR is its data directory. The member must run with
--enable-fault-injection, and forgets all faults when it stops.

To cut a link, it is enough to inject the fault at one end. If you inject it at both, the cut also survives a
restart of one. For a whole local cluster, use `quorumlog cluster partition`, `isolate`, `cut`, `slow`,
`flaky` and `heal`.
"""
_EPILOG = """\
examples:
  quorumlog fault cut --data-dir n1.data n2 n3
  quorumlog fault cut --data-dir n1.data --direction out http://10.0.0.2:2380
  quorumlog fault slow --data-dir n1.data 200           # to and from all peers; 0 removes the delay
  quorumlog fault flaky --data-dir n1.data 5 n2
  quorumlog fault heal --data-dir n1.data

exit status:
  0  done
  1  refused by the member, e.g. because it knows no such peer; nothing was changed
  2  bad argument
  3  no member with fault injection runs in this directory, or it did not answer `show`; nothing was changed
  4  no answer: a paused member may still apply the change when it resumes
  6  done, but the output could not be written
"""

_ALL: Final = "all"


def add_arguments(subparsers: Any) -> None:
    commands = add_group(
        subparsers, "fault", "inject network faults between members, for tests", _HELP, _EPILOG
    )

    def add(name: str, text: str, run: Any) -> argparse.ArgumentParser:
        parser = add_command(commands, f"fault {name}", run, text, _HELP, _EPILOG, uses_endpoints=False)
        parser.add_argument(
            "--data-dir",
            metavar="DIR",
            required=True,
            help="data directory of the member to inject faults into",
        )
        return parser

    add("show", "show the active faults, and how many messages they affected", run_show)
    cut = add("cut", "drop all messages", run_cut)
    cut.add_argument("--only", action="store_true", help="remove all other cuts")
    slow = add("slow", "delay all messages, keeping their order", run_slow)
    slow.add_argument(
        "delay_ms",
        metavar="MILLISECONDS",
        type=argument_type(delay_ms),
        help=f"0 to {DELAY_MS_MAX}, e.g. 100 or 100ms; 0 removes the delay",
    )
    flaky = add("flaky", "drop a random percentage of the messages", run_flaky)
    flaky.add_argument(
        "loss_percent",
        metavar="PERCENT",
        type=argument_type(loss_percent),
        help=f"0 to {LOSS_PERCENT_MAX}, e.g. 5, 2.5 or 5%%; 0 removes the loss",
    )
    for parser, peers in ((cut, "+"), (slow, "*"), (flaky, "*")):
        parser.add_argument(
            "peers",
            metavar="PEER",
            nargs=peers,
            help=f"name, id in hexadecimal or peer URL of another member, or {_ALL}"
            + ("" if peers == "+" else f" (default: {_ALL})"),
        )
        parser.add_argument(
            "--direction",
            type=word,
            choices=("both", "out", "in"),
            default="both",
            help="direction as this member sees it (default: both)",
        )
    add("heal", "remove all faults", run_heal)


def run_show(args: argparse.Namespace) -> Exit:
    return _send_request(args, {"op": "show"})


def run_heal(args: argparse.Namespace) -> Exit:
    return _send_request(args, {"op": "heal"})


def run_cut(args: argparse.Namespace) -> Exit:
    lifted: list[dict[str, Any]] = [{"peers": _ALL, "cut": False}] if args.only else []
    return _set(args, lifted, {"cut": True})


def run_slow(args: argparse.Namespace) -> Exit:
    return _set(args, [], {"delay_ms": args.delay_ms})


def run_flaky(args: argparse.Namespace) -> Exit:
    return _set(args, [], {"loss_percent": args.loss_percent})


def _set(args: argparse.Namespace, resets: list[dict[str, Any]], change: dict[str, Any]) -> Exit:
    peers = _ALL if _ALL in (args.peers or [_ALL]) else args.peers
    return _send_request(
        args, {"op": "set", "links": [*resets, {"peers": peers, "direction": args.direction, **change}]}
    )


def _send_request(args: argparse.Namespace, request: Mapping[str, Any]) -> Exit:
    command = f"quorumlog {args.command}"
    try:
        response = PendingRequest(args.data_dir, request, args.timeout).answer()
    except NotRunning as error:
        complain(command, str(error))
        return Exit.UNAVAILABLE
    except NoAnswer as error:
        if request["op"] == "show":
            complain(command, f"unavailable: {error}")
            return Exit.UNAVAILABLE
        complain(command, f"outcome unknown: {error}")
        return Exit.UNKNOWN
    if not response.get("ok"):
        complain(command, f"refused: {response.get('error')}")
        return Exit.REFUSED

    def show(output: Output) -> None:
        if output.is_json:
            output.json({name: response[name] for name in ("member", "links", "counters")})
        else:
            _print(output, response)

    return print_locally(args, show, default_output="table")


def _print(output: Output, response: Mapping[str, Any]) -> None:
    rows = [
        (
            peer_name(link["peer"]),
            link["direction"],
            "yes" if link["cut"] else "no",
            f"{link['delay_ms']} ms",
            f"{link['loss_percent']:g} %",
            str(link["waiting"]),
        )
        for link in response["links"]
    ]
    if not rows:
        output.line("no faults")
    else:
        output.rows(("PEER", "DIRECTION", "CUT", "DELAY", "LOSS", "WAITING"), rows)
    output.line(f"since the start: {describe_counters(response['counters'])}")
