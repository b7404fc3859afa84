"""storage upgrade: switches an upgraded cluster to the newest storage format."""

from __future__ import annotations

import argparse
from typing import TYPE_CHECKING, Any

from quorumlog_cli.console.arguments import add_command
from quorumlog_cli.console.exits import Exit, complain
from quorumlog_cli.console.output import Output
from quorumlog_cli.console.runner import run

if TYPE_CHECKING:
    from kvstore.client import Client

_UPGRADE_HELP = """\
Switch the cluster to the newest storage format, which has each large value once: on disk, in snapshots for
members, and in backups. Large values are no longer compressed, so those that compress very well take more
space than before. So each member first computes the new size, and the command is refused if that exceeds a
quota or a disk. The coordinator also begins to pack finished transactions, which then take far less space.
And authentication no longer costs each write a round trip among the members.

A new cluster has all this from the start. One that was upgraded from release 0.7.0 or earlier, or restored
from a backup, needs this command, even if it was run before.

This cannot be undone: release 0.7.0 and earlier ones must not run as members afterwards. It is refused while
a member runs 0.6.0 or earlier. While one runs 0.7.0, it makes only the changes that 0.7.0 supports, so run it
again later. It takes effect at once, without a restart, and is safe to repeat. With authentication, it needs
the role root.
"""

_UPGRADE_EXAMPLES = """\
examples:
  quorumlog status --cluster        shows the RELEASE and the FORMAT of each member
  quorumlog storage upgrade
"""


def add_arguments(subparsers: Any) -> None:
    """Register storage with its commands."""
    storage = subparsers.add_parser(
        "storage",
        help="upgrade the storage format",
        description="The format of the members' data, and of backups.",
    )
    commands = storage.add_subparsers(
        title="commands", dest="storage_command", metavar="COMMAND", required=True
    )
    summary = "switch to the newest storage format, which rules out a downgrade"
    upgrade = add_command(commands, "storage upgrade", run_upgrade, summary, _UPGRADE_HELP, _UPGRADE_EXAMPLES)
    upgrade.add_argument("--force", action="store_true", help="upgrade without checking the members' space")


def run_upgrade(args: argparse.Namespace) -> Exit:
    async def action(client: Client, output: Output) -> Exit:
        from kvstore.client import MemberStatus, RequestRefused

        if not args.force and not await _has_space(args, client):
            return Exit.REFUSED
        try:
            storage_format = await client.storage_upgrade()
        except RequestRefused as error:
            if error.code != "UNIMPLEMENTED":
                raise
            reason = f"{error.endpoint} must be upgraded first: it runs release 0.5.0 or earlier, or etcd"
            complain(f"quorumlog {args.command}", f"refused, and nothing was changed: {reason}")
            return Exit.REFUSED
        for endpoint in await _endpoints_that_cannot_pack(client):
            complain(
                f"quorumlog {args.command}",
                f"warning: transactions are not packed yet, since {endpoint} runs release 0.6.0. Run this "
                "again once all members are upgraded",
            )
        for endpoint, status in (await client.status_all()).items():
            if isinstance(status, MemberStatus) and status.release.startswith("0.7."):
                complain(
                    f"quorumlog {args.command}",
                    f"warning: authentication still costs each write a round trip, since {endpoint} runs "
                    f"release {status.release}. Run this again once all members are upgraded",
                )
        if output.is_json:
            output.json({"format": storage_format})
        else:
            output.line(f"the cluster has storage format {storage_format}")
        return Exit.OK

    return run(args, action, is_write=True)


async def _endpoints_that_cannot_pack(client: Client) -> list[str]:
    """A member of 0.6.0 accepts the upgrade, but only switches the storage format. It is recognized by
    lacking the estimate, which takes no time once the format is switched."""
    import asyncio

    from kvstore.client import RequestRefused

    endpoints = client.endpoints
    answers = await asyncio.gather(*map(client.storage_estimate, endpoints), return_exceptions=True)
    return [
        endpoint
        for endpoint, answer in zip(endpoints, answers, strict=True)
        if isinstance(answer, RequestRefused) and answer.code == "UNIMPLEMENTED"
    ]


async def _has_space(args: argparse.Namespace, client: Client) -> bool:
    from quorumlog_cli.commands.storage_space import check_space

    command, check = f"quorumlog {args.command}", await check_space(client)
    for warning in check.warnings:
        complain(command, f"warning: {warning}")
    if check.shortfalls:
        complain(
            command,
            f"refused, and nothing was changed: {'; '.join(check.shortfalls)}. Raise that limit, or compact "
            "the history. --force upgrades anyway",
        )
    return not check.shortfalls
