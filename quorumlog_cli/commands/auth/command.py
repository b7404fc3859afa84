"""auth: turns authentication on and off. This module also registers user and role."""

from __future__ import annotations

import argparse
from typing import TYPE_CHECKING, Any, Final

from quorumlog_cli.commands.auth import roles, users
from quorumlog_cli.commands.auth.common import run_change
from quorumlog_cli.console.arguments import add_command, add_group
from quorumlog_cli.console.exits import Exit, complain
from quorumlog_cli.console.output import Output, header_json
from quorumlog_cli.console.runner import with_client

if TYPE_CHECKING:
    from kvstore.client import Client, Header
    from kvstore.client.auth import Auth

_HELP = """\
While authentication is off, every client that can connect may do everything. Once it is on, a client must log
in or have the certificate of a user, and may do what that user's roles permit.
"""

_ENABLE_HELP = """\
Turn authentication on. The user root must exist, and gets the role root if it lacks it. All members must be
running. The coordinator then requires tokens, so first give them to your services, and give every member a
--coordinator-token-file: see `quorumlog manual security`.
"""

_TOKENS_NOTE: Final = (
    "the coordinator now requires tokens too. If you use it, every member needs a --coordinator-token-file: "
    "see `quorumlog manual security`"
)

_EXAMPLES = """\
examples:
  quorumlog user add root
  quorumlog auth enable
  quorumlog auth disable --user root
"""

_ROOT: Final = "root"


def add_arguments(subparsers: Any) -> None:
    users.add_arguments(subparsers)
    roles.add_arguments(subparsers)
    commands = add_group(subparsers, "auth", "turn authentication on or off", _HELP, _EXAMPLES)
    add_command(commands, "auth enable", run_enable, "turn authentication on", _ENABLE_HELP)
    add_command(commands, "auth disable", run_disable, "turn authentication off, and keep users and roles")
    add_command(commands, "auth status", run_status, "print whether authentication is on")


def run_enable(args: argparse.Namespace) -> Exit:
    async def enable(auth: Auth) -> Header:
        header = await _enable(auth)
        complain("quorumlog auth enable", _TOKENS_NOTE)
        return header

    return run_change(args, enable, "Authentication Enabled")


async def _enable(auth: Auth) -> Header:
    from kvstore.client import RequestRefused
    from kvstore.errors import ROOT_ROLE_MISSING

    try:
        return await auth.enable()
    except RequestRefused as error:
        if error.message != ROOT_ROLE_MISSING.message:
            raise
    # Each step is reported, since the message of a later failure says that nothing was applied.
    if _ROOT not in (await auth.role_list()).names:
        await auth.role_add(_ROOT)
        complain("quorumlog auth enable", "added the role root")
    await auth.user_grant_role(_ROOT, _ROOT)
    complain("quorumlog auth enable", "granted the role root to the user root")
    return await auth.enable()


def run_disable(args: argparse.Namespace) -> Exit:
    return run_change(args, lambda auth: auth.disable(), "Authentication Disabled")


@with_client(is_write=False)
async def run_status(args: argparse.Namespace, client: Client, output: Output) -> None:
    header, is_enabled, revision = await client.auth.status()
    if output.is_json:
        fields = {"header": header_json(header), "enabled": is_enabled, "authRevision": revision}
        output.json({name: value for name, value in fields.items() if value})
    else:
        output.line(f"Authentication Status: {str(is_enabled).lower()}")
        output.line(f"AuthRevision: {revision}")
