"""lease: grants, renews, shows and revokes leases."""

from __future__ import annotations

import argparse
from typing import TYPE_CHECKING, Any

from quorumlog_cli.console.arguments import add_command, lease_id, whole_seconds
from quorumlog_cli.console.exits import Exit, complain
from quorumlog_cli.console.output import Output
from quorumlog_cli.console.runner import run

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
    """Register lease with its commands."""
    lease = subparsers.add_parser(
        "lease", help="manage leases, which make keys expire", description=_HELP, epilog=_EXAMPLES
    )
    commands = lease.add_subparsers(title="commands", dest="lease_command", metavar="COMMAND", required=True)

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


def run_grant(args: argparse.Namespace) -> Exit:
    async def action(client: Client, output: Output) -> Exit:
        granted = await client.lease_grant(args.ttl_s)
        if output.is_json:
            output.json({"id": f"{granted:x}"})
        else:
            output.line(f"{granted:x}")
        return Exit.OK

    return run(args, action, is_write=True)


def run_keep_alive(args: argparse.Namespace) -> Exit:
    async def action(client: Client, output: Output) -> Exit:
        import asyncio

        while (ttl_s := await client.lease_keep_alive(args.lease)) > 0:
            if output.is_json:
                output.json({"id": f"{args.lease:x}", "ttl_s": ttl_s})
            else:
                output.line(f"renewed for {ttl_s} s")
            output.flush()
            if args.once:
                return Exit.OK
            await asyncio.sleep(ttl_s / 3)
        return _ended(args)

    return run(args, action, is_write=False)


def run_status(args: argparse.Namespace) -> Exit:
    async def action(client: Client, output: Output) -> Exit:
        found = await client.lease_status(args.lease, keys=True)
        if found is None:
            return _ended(args)
        if output.is_json:
            keys = list(found.keys)
            output.json({"id": f"{found.id:x}", "ttl_s": found.ttl_s, "left_s": found.left_s, "keys": keys})
            return Exit.OK
        output.line(f"{found.left_s} of {found.ttl_s} s left, {len(found.keys)} keys")
        for key in found.keys:
            output.line(output.text(key))
        return Exit.OK

    return run(args, action, is_write=False)


def run_revoke(args: argparse.Namespace) -> Exit:
    async def action(client: Client, output: Output) -> Exit:
        await client.lease_revoke(args.lease)
        if output.is_json:
            output.json({"revoked": f"{args.lease:x}"})
        else:
            output.line(f"revoked {args.lease:x}")
        return Exit.OK

    return run(args, action, is_write=True)


def run_list(args: argparse.Namespace) -> Exit:
    return run(args, _list, is_write=False)


async def _list(client: Client, output: Output) -> Exit:
    leases = [f"{found:x}" for found in await client.lease_list()]
    if output.is_json:
        output.json({"leases": leases})
    for found in () if output.is_json else leases:
        output.line(found)
    return Exit.OK


def _ended(args: argparse.Namespace) -> Exit:
    complain(f"quorumlog {args.command}", f"there is no lease {args.lease:x}, or it has ended")
    return Exit.REFUSED
