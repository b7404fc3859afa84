"""lease: grants, renews, shows and revokes leases."""

from __future__ import annotations

import argparse
from typing import TYPE_CHECKING, Any

from quorumlog_cli.console.arguments import add_command, add_group, lease_id, whole_seconds
from quorumlog_cli.console.exits import Exit, complain
from quorumlog_cli.console.output import Output
from quorumlog_cli.console.runner import with_client

if TYPE_CHECKING:
    from kvstore.client import Client

_HELP = """\
A lease has a time to live (TTL). Unless it is renewed in time, it expires, and its keys are deleted. LEASE is
the id that `grant` prints.
"""

_EXAMPLES = """\
example:
  quorumlog lease grant 10                       prints the id of the lease, such as 694d8123abcd
  quorumlog put web/1 10.0.0.7:80 --lease 694d8123abcd
  quorumlog lease keep-alive 694d8123abcd        until you interrupt it: 10 s later, the key is gone
"""


def add_arguments(subparsers: Any) -> None:
    commands = add_group(subparsers, "lease", "manage leases, which make keys expire", _HELP, _EXAMPLES)

    grant = add_command(commands, "lease grant", run_grant, "grant a lease, and print its id")
    grant.add_argument(
        "ttl_s",
        metavar="SECONDS",
        type=whole_seconds,
        help="time to live: the lease expires this long after its last renewal",
    )
    keep_alive = add_command(commands, "lease keep-alive", run_keep_alive, "renew a lease until interrupted")
    keep_alive.add_argument("--once", action="store_true", help="renew it once, and exit")
    status = add_command(commands, "lease status", run_status, "show a lease's remaining time, and its keys")
    revoke = add_command(commands, "lease revoke", run_revoke, "revoke a lease, and delete its keys")
    for parser in (keep_alive, status, revoke):
        parser.add_argument("lease", metavar="LEASE", type=lease_id, help="id of the lease, in hexadecimal")
    add_command(commands, "lease list", run_list, "list all leases")


@with_client(is_write=True)
async def run_grant(args: argparse.Namespace, client: Client, output: Output) -> None:
    from kvstore.client import PolicyUnmet

    def print_id(granted: int) -> None:
        output.result(f"{granted:x}", json={"id": f"{granted:x}"})

    try:
        print_id(await client.lease_grant(args.ttl_s))
    except PolicyUnmet as error:
        print_id(error.result)
        raise


@with_client(is_write=False)
async def run_keep_alive(args: argparse.Namespace, client: Client, output: Output) -> Exit:
    import asyncio

    while (ttl_s := await client.lease_keep_alive(args.lease)) > 0:
        output.result(f"renewed for {ttl_s} s", json={"id": f"{args.lease:x}", "ttl_s": ttl_s})
        output.flush()
        if args.once:
            return Exit.OK
        await asyncio.sleep(ttl_s / 3)
    return _report_missing(args)


@with_client(is_write=False)
async def run_status(args: argparse.Namespace, client: Client, output: Output) -> Exit:
    status = await client.lease_status(args.lease, keys=True)
    if status is None:
        return _report_missing(args)
    if output.is_json:
        keys = list(status.keys)
        output.json({"id": f"{status.id:x}", "ttl_s": status.ttl_s, "left_s": status.left_s, "keys": keys})
        return Exit.OK
    output.line(f"{status.left_s} of {status.ttl_s} s left, {len(status.keys)} keys")
    for key in status.keys:
        output.line(output.text(key))
    return Exit.OK


@with_client(is_write=True)
async def run_revoke(args: argparse.Namespace, client: Client, output: Output) -> None:
    await client.lease_revoke(args.lease)
    output.result(f"revoked {args.lease:x}", json={"revoked": f"{args.lease:x}"})


@with_client(is_write=False)
async def run_list(args: argparse.Namespace, client: Client, output: Output) -> None:
    leases = [f"{lease:x}" for lease in await client.lease_list()]
    output.result(*leases, json={"leases": leases})


def _report_missing(args: argparse.Namespace) -> Exit:
    complain(f"quorumlog {args.command}", f"there is no lease {args.lease:x}, or it has ended")
    return Exit.REFUSED
