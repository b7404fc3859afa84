"""user: manages the users of the store."""

from __future__ import annotations

import argparse
import sys
from typing import TYPE_CHECKING, Any

from quorumlog_cli.commands.auth.common import name, print_names, run_change
from quorumlog_cli.commands.auth.roles import print_role
from quorumlog_cli.console.arguments import add_command, add_group, word
from quorumlog_cli.console.exits import Exit, UsageError
from quorumlog_cli.console.login import PASSWORD_BYTES_MAX
from quorumlog_cli.console.output import Output
from quorumlog_cli.console.runner import with_client

if TYPE_CHECKING:
    from kvstore.client import Client, Header
    from kvstore.client.auth import Role

_HELP = """\
A user logs in with a password, or with a client certificate that has its name, and may do what its roles
permit. Users take effect with `quorumlog auth enable`. From then on, changes need the role root.
"""

_INPUT_HELP = """\
On a terminal, the command prompts for the new password twice. Otherwise it takes the first line of standard
input. --user and --password-file say who you are, as with every command.
"""

_EXAMPLES = """\
examples:
  quorumlog user add root                        prompts for the password
  quorumlog user add app < app.password
  quorumlog user add backup --no-password        for a client certificate with the name backup
  quorumlog user grant-role app config-reader
"""


def add_arguments(subparsers: Any) -> None:
    commands = add_group(subparsers, "user", "manage the users of the store", _HELP, _EXAMPLES)
    add = add_command(commands, "user add", run_add, "add a user", f"Add a user.\n\n{_INPUT_HELP}")
    add.add_argument("name", metavar="USER[:PASSWORD]", type=name, help="name of the new user")
    given = add.add_mutually_exclusive_group()
    given.add_argument("--no-password", action="store_true", help="the user has only a client certificate")
    given.add_argument(
        "--new-user-password",
        metavar="PASSWORD",
        type=name,
        help="its password; other users of this machine can see it, as they can one after a colon",
    )
    summary = "change the password of a user"
    passwd = add_command(commands, "user passwd", run_passwd, summary, f"Change a password.\n\n{_INPUT_HELP}")
    delete = add_command(commands, "user delete", run_delete, "delete a user")
    get = add_command(commands, "user get", run_get, "print the roles of a user")
    add_command(commands, "user list", run_list, "list the users")
    grant = add_command(commands, "user grant-role", run_grant_role, "grant a role to a user")
    revoke = add_command(commands, "user revoke-role", run_revoke_role, "revoke a role from a user")
    for parser in (passwd, delete, get, grant, revoke):
        parser.add_argument("name", metavar="USER", type=name, help="name of the user")
    for parser in (grant, revoke):
        parser.add_argument("role", metavar="ROLE", type=name, help="name of the role")
    get.add_argument("--detail", action="store_true", help="also print the permissions of the roles")
    for parser in (add, passwd):
        parser.add_argument(
            "--interactive",
            nargs="?",
            const="true",
            type=word,
            choices=("true", "false"),
            metavar="true|false",
            help="false: do not prompt, even if standard input is a terminal",
        )


def run_add(args: argparse.Namespace) -> Exit:
    user, password = args.name, args.new_user_password
    if password is None and not args.no_password:  # otherwise the name may have a colon, as in etcdctl
        user, colon, password = user.partition(":")
        if not user or (colon and not password):
            raise UsageError("write USER or USER:PASSWORD, and leave neither empty")
        password = password or _new_password(args, user)
    return run_change(args, lambda auth: auth.user_add(user, password), f"User {user} created")


def run_passwd(args: argparse.Namespace) -> Exit:
    password = _new_password(args, args.name)
    return run_change(args, lambda auth: auth.user_change_password(args.name, password), "Password updated")


def run_delete(args: argparse.Namespace) -> Exit:
    return run_change(args, lambda auth: auth.user_delete(args.name), f"User {args.name} deleted")


def run_grant_role(args: argparse.Namespace) -> Exit:
    done = f"Role {args.role} is granted to user {args.name}"
    return run_change(args, lambda auth: auth.user_grant_role(args.name, args.role), done)


def run_revoke_role(args: argparse.Namespace) -> Exit:
    done = f"Role {args.role} is revoked from user {args.name}"
    return run_change(args, lambda auth: auth.user_revoke_role(args.name, args.role), done)


@with_client(is_write=False)
async def run_get(args: argparse.Namespace, client: Client, output: Output) -> None:
    roles = await client.auth.user_get(args.name)
    if not output.is_json:
        output.line(f"User: {args.name}")
    if args.detail:
        for role in roles.names:
            if not output.is_json:
                output.line("")
            print_role(output, role, await _role(client, role, roles.header))
    elif output.is_json:
        print_names(output, roles, "role")
    else:
        output.line(" ".join(("Roles:", *roles.names)))


async def _role(client: Client, role: str, header: Header) -> Role:
    """Return a role of a user. The role root can be granted without having been added."""
    from kvstore.client import EVERY_KEY_FROM
    from kvstore.client.auth import Permission, Role

    if role == "root":
        return Role(header, (Permission("readwrite", b"", EVERY_KEY_FROM),))
    return await client.auth.role_get(role)


@with_client(is_write=False)
async def run_list(args: argparse.Namespace, client: Client, output: Output) -> None:
    print_names(output, await client.auth.user_list(), "user")


def _new_password(args: argparse.Namespace, user: str) -> str:
    """Raises UsageError."""
    if sys.stdin is None:
        raise UsageError("no new password was given: standard input is closed")
    password = _prompt(user) if sys.stdin.isatty() and args.interactive != "false" else _first_line()
    if not password:
        raise UsageError("the new password is empty: type it at the prompt, or give it on standard input")
    return password


def _prompt(user: str) -> str:
    from getpass import getpass

    from quorumlog._text.printable import printable

    try:
        password = getpass(f"New password of {printable(user)}: ")
        if password and password != getpass("Type it again: "):
            raise UsageError("the two passwords differ; nothing was changed")
        password.encode()
    except EOFError:
        return ""
    except UnicodeError:
        raise UsageError("the new password is not UTF-8 text") from None
    return password


def _first_line() -> str:
    """Read standard input as --password-file reads its file, so that one file serves for both."""
    from quorumlog._text.files import decoded

    read = sys.stdin.buffer.readline if sys.stdin.isatty() else sys.stdin.buffer.read
    try:
        data = read(PASSWORD_BYTES_MAX + 1)
        if len(data) > PASSWORD_BYTES_MAX:
            raise UsageError(f"standard input has more than {PASSWORD_BYTES_MAX} bytes, so it is no password")
        return decoded(data).partition("\n")[0].removesuffix("\r")
    except OSError as error:
        raise UsageError(f"cannot read standard input: {error.strerror}") from None
    except ValueError as error:
        raise UsageError(f"the new password is {error}") from None
