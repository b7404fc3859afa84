"""The --ack options of writes, and the output about acknowledgements."""

from __future__ import annotations

import argparse
import contextlib
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Final

from quorumlog_cli.console import output as out
from quorumlog_cli.console.arguments import duration_s, int_in_range, word
from quorumlog_cli.console.exits import UsageError, complain
from quorumlog_cli.console.output import Output, OutputError

if TYPE_CHECKING:
    from kvstore.client import AckReport, AckWish


REPLICAS_MAX: Final = 255
"""raft.internal.ACK_REPLICAS_MAX, copied so that a usage error need not wait for an import."""


replicas: Final = int_in_range(0, REPLICAS_MAX)
"""Parses a number of acknowledging members."""


def add_ack_options(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group(
        "semi-sync", "Wait for more acknowledgements than a majority. etcd does not support these options."
    )
    group.add_argument(
        "--ack-replicas",
        metavar="N",
        type=replicas,
        default=None,
        help="wait for N members besides the leader, or for more if the cluster's ack policy requires it; "
        "print whether they acknowledged",
    )
    group.add_argument(
        "--ack-stage",
        type=word,
        choices=("persisted", "applied"),
        help="persisted: these members have the write on disk; applied: they have applied it, so that their "
        "readers see it",
    )
    group.add_argument(
        "--ack-timeout",
        metavar="TIME",
        type=duration_s,
        help="how long to wait for these members, e.g. 500ms",
    )


def requested_acks(args: argparse.Namespace) -> AckWish | None:
    """Return the acknowledgements that the options request, or None. Raises UsageError."""
    if args.ack_replicas is None and not args.ack_stage and not args.ack_timeout:
        return None
    from kvstore.client import AckWish

    if args.ack_timeout and args.ack_timeout >= args.timeout:
        raise UsageError("--ack-timeout must be shorter than --timeout, or the command times out first")
    if args.ack_replicas == 0 and (args.ack_stage or args.ack_timeout):
        raise UsageError("--ack-stage and --ack-timeout have no effect with --ack-replicas 0")
    return AckWish(args.ack_replicas or 0, args.ack_stage, args.ack_timeout)


async def await_write[T](
    output: Output, write: Awaitable[T], print_result: Callable[[T], None] | None = None
) -> T:
    """Return the result of `write`. If it was executed but still fails, as under an unmet ack policy, print
    what it did before re-raising the error. `print_result` prints the result as text."""
    from kvstore.client import AppliedWithFault, NothingWritten

    try:
        return await write
    except (AppliedWithFault, NothingWritten) as error:
        with contextlib.suppress(OutputError):  # the write's error matters more
            if output.is_json:
                if fields := out.executed_json(error):
                    output.json(fields)
            elif error.result is not None and print_result is not None:
                print_result(error.result)
            elif error.succeeded is not None:
                out.print_branch(output, error.succeeded)
        raise


def print_ack(args: argparse.Namespace, output: Output, ack: AckReport | None) -> None:
    """Print the acknowledgements if requested. Always warn if the ack policy was not met."""
    if ack is None:
        return
    if ack.met != "yes":
        complain(f"quorumlog {args.command}", describe_unmet(ack))
    elif args.ack_replicas is None and not (args.ack_stage or args.ack_timeout):
        return
    elif ack.state == "off" and not ack.needed:
        complain(
            f"quorumlog {args.command}",
            "done: a majority has it. Nothing more was asked for: the ack policy is off, and "
            "--ack-replicas is unset or 0",
        )
    else:
        output.line(f"acknowledged: {_describe(ack)}")


def state_for_people(state: str, on_timeout: str | None) -> str:
    """Return the name of a policy's state. "degraded" promises that a majority is enough, but a policy that
    fails its writes has the same state after a timeout."""
    return "unmet" if state == "degraded" and on_timeout != "degrade" else state


def describe_unmet(ack: AckReport) -> str:
    """Return the message for a request that was applied, but may not have met the ack policy."""
    if ack.met == "unknown":
        return "done, but it is unknown whether the ack policy was met"
    labels = "members with the required labels are missing; " if ack.acked >= ack.needed else ""
    return f"done, but the ack policy was not met: {labels}{_describe(ack)}"


def _describe(ack: AckReport) -> str:
    return f"{ack.acked} of {ack.needed} replicas, the ack policy is {ack.state}"
