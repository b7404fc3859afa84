"""user, role and auth. These take the same arguments as etcdctl's commands, and print the same text."""

from __future__ import annotations

import argparse
import base64
import sys
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, Final

from kvstore.key_ranges import EVERY_KEY_FROM, prefix_range
from quorumlog._text.printable import printable
from quorumlog_cli.commands.kv import bounds, define_range
from quorumlog_cli.console.arguments import add_command, add_group, word
from quorumlog_cli.console.exits import Exit, UsageError, complain
from quorumlog_cli.console.login import PASSWORD_BYTES_MAX
from quorumlog_cli.console.output import Output, header_json
from quorumlog_cli.console.runner import run, with_client

if TYPE_CHECKING:
    from kvstore.client import Client, Header
    from kvstore.client.auth import Auth, Names, Permission, Role

_HELP = """\
While authentication is off, any client that can connect has full access. Once it is on, a client must log
in or present a user's certificate, and is limited to what that user's roles permit.
"""

_ENABLE_HELP = """\
Turn authentication on. The root user must exist, and is granted the root role if needed. All members must be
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
_USER_HELP = """\
A user logs in with a password, or with a client certificate that has its name, and may do what its roles
permit. Users take effect with `quorumlog auth enable`. From then on, changes need the root role.
"""

_INPUT_HELP = """\
On a terminal, the command prompts for the new password twice. Otherwise it takes the first line of standard
input. --user and --password-file are your own credentials, as with every command.
"""

_USER_EXAMPLES = """\
examples:
  quorumlog user add root                        prompts for the password
  quorumlog user add app < app.password
  quorumlog user add backup --no-password        for a client certificate with the name backup
  quorumlog user grant-role app config-reader
"""
_ROLE_HELP = """\
A role permits its users to read or write some keys. The root role permits everything, and is needed to change
roles once authentication is on.
"""

_ROLE_EXAMPLES = """\
examples:
  quorumlog role add config-reader
  quorumlog role grant-permission config-reader read config/ --prefix
  quorumlog role get config-reader
"""


def add_arguments(subparsers: Any) -> None:
    _add_user_commands(subparsers)
    _add_role_commands(subparsers)
    commands = add_group(subparsers, "auth", "turn authentication on or off", _HELP, _EXAMPLES)
    add_command(commands, "auth enable", run_enable, "turn authentication on", _ENABLE_HELP)
    add_command(commands, "auth disable", run_disable, "turn authentication off, and keep users and roles")
    add_command(commands, "auth status", run_status, "print whether authentication is on")


def run_enable(args: argparse.Namespace) -> Exit:
    async def enable(auth: Auth) -> Header:
        header = await _enable(auth)
        complain("quorumlog auth enable", _TOKENS_NOTE)
        return header

    return _run_change(args, enable, "Authentication Enabled")


async def _enable(auth: Auth) -> Header:
    from kvstore.client import RequestRefused
    from kvstore.errors import ROOT_ROLE_MISSING

    try:
        return await auth.enable()
    except RequestRefused as error:
        if error.message != ROOT_ROLE_MISSING.message:
            raise
    # Report each step, since a later failure's error message would claim that nothing was applied.
    if _ROOT not in (await auth.role_list()).names:
        await auth.role_add(_ROOT)
        complain("quorumlog auth enable", "added the root role")
    await auth.user_grant_role(_ROOT, _ROOT)
    complain("quorumlog auth enable", "granted the root role to the root user")
    return await auth.enable()


def run_disable(args: argparse.Namespace) -> Exit:
    return _run_change(args, lambda auth: auth.disable(), "Authentication Disabled")


@with_client(is_write=False)
async def run_status(args: argparse.Namespace, client: Client, output: Output) -> None:
    header, is_enabled, revision = await client.auth.status()
    if output.is_json:
        fields = {"header": header_json(header), "enabled": is_enabled, "authRevision": revision}
        output.json({name: value for name, value in fields.items() if value})
    else:
        output.line(f"Authentication Status: {str(is_enabled).lower()}")
        output.line(f"AuthRevision: {revision}")


def _add_user_commands(subparsers: Any) -> None:
    commands = add_group(subparsers, "user", "manage the users of the store", _USER_HELP, _USER_EXAMPLES)
    add = add_command(commands, "user add", run_user_add, "add a user", f"Add a user.\n\n{_INPUT_HELP}")
    add.add_argument("name", metavar="USER[:PASSWORD]", type=_parse_name, help="name of the new user")
    group = add.add_mutually_exclusive_group()
    group.add_argument("--no-password", action="store_true", help="the user has only a client certificate")
    group.add_argument(
        "--new-user-password",
        metavar="PASSWORD",
        type=_parse_name,
        help="the password; like USER:PASSWORD, it is visible to other users of this machine",
    )
    summary = "change the password of a user"
    passwd = add_command(commands, "user passwd", run_passwd, summary, f"Change a password.\n\n{_INPUT_HELP}")
    delete = add_command(commands, "user delete", run_user_delete, "delete a user")
    get = add_command(commands, "user get", run_user_get, "print the roles of a user")
    add_command(commands, "user list", run_user_list, "list the users")
    grant = add_command(commands, "user grant-role", run_grant_role, "grant a role to a user")
    revoke = add_command(commands, "user revoke-role", run_revoke_role, "revoke a role from a user")
    for parser in (passwd, delete, get, grant, revoke):
        parser.add_argument("name", metavar="USER", type=_parse_name, help="name of the user")
    for parser in (grant, revoke):
        parser.add_argument("role", metavar="ROLE", type=_parse_name, help="name of the role")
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


def run_user_add(args: argparse.Namespace) -> Exit:
    user, password = args.name, args.new_user_password
    if password is None and not args.no_password:  # with either option, a colon is part of the name
        user, colon, password = user.partition(":")
        if not user or (colon and not password):
            raise UsageError("expected USER or USER:PASSWORD, with neither part empty")
        password = password or _new_password(args, user)
    return _run_change(args, lambda auth: auth.user_add(user, password), f"User {user} created")


def run_passwd(args: argparse.Namespace) -> Exit:
    password = _new_password(args, args.name)
    return _run_change(args, lambda auth: auth.user_change_password(args.name, password), "Password updated")


def run_user_delete(args: argparse.Namespace) -> Exit:
    return _run_change(args, lambda auth: auth.user_delete(args.name), f"User {args.name} deleted")


def run_grant_role(args: argparse.Namespace) -> Exit:
    message = f"Role {args.role} is granted to user {args.name}"
    return _run_change(args, lambda auth: auth.user_grant_role(args.name, args.role), message)


def run_revoke_role(args: argparse.Namespace) -> Exit:
    message = f"Role {args.role} is revoked from user {args.name}"
    return _run_change(args, lambda auth: auth.user_revoke_role(args.name, args.role), message)


@with_client(is_write=False)
async def run_user_get(args: argparse.Namespace, client: Client, output: Output) -> None:
    roles = await client.auth.user_get(args.name)
    if not output.is_json:
        output.line(f"User: {args.name}")
    if args.detail:
        for role in roles.names:
            if not output.is_json:
                output.line("")
            _print_role(output, role, await _fetch_role(client, role, roles.header))
    elif output.is_json:
        _print_names(output, roles, "role")
    else:
        output.line(" ".join(("Roles:", *roles.names)))


async def _fetch_role(client: Client, role: str, header: Header) -> Role:
    """Fetch one of a user's roles. The root role can be granted even if it was never added."""
    from kvstore.client.auth import Permission, Role

    if role == "root":
        return Role(header, (Permission("readwrite", b"", EVERY_KEY_FROM),))
    return await client.auth.role_get(role)


@with_client(is_write=False)
async def run_user_list(args: argparse.Namespace, client: Client, output: Output) -> None:
    _print_names(output, await client.auth.user_list(), "user")


def _new_password(args: argparse.Namespace, user: str) -> str:
    """Prompt for a password, or read it from standard input. Raises UsageError."""
    if sys.stdin is None:
        raise UsageError("no new password was given: standard input is closed")
    password = _prompt(user) if sys.stdin.isatty() and args.interactive != "false" else _read_password_line()
    if not password:
        raise UsageError("the new password is empty: type it at the prompt, or pass it on standard input")
    return password


def _prompt(user: str) -> str:
    from getpass import getpass

    try:
        password = getpass(f"New password of {printable(user)}: ")
        if password and password != getpass("Type it again: "):
            raise UsageError("the passwords do not match; nothing was changed")
        password.encode()
    except EOFError:
        return ""
    except UnicodeError:
        raise UsageError("the new password is not UTF-8 text") from None
    return password


def _read_password_line() -> str:
    """Read standard input the way --password-file is read, so that the same file works for both."""
    from quorumlog._text.files import decoded

    read = sys.stdin.buffer.readline if sys.stdin.isatty() else sys.stdin.buffer.read
    try:
        data = read(PASSWORD_BYTES_MAX + 1)
        if len(data) > PASSWORD_BYTES_MAX:
            raise UsageError(f"standard input exceeds the password limit of {PASSWORD_BYTES_MAX} bytes")
        return decoded(data).partition("\n")[0].removesuffix("\r")
    except OSError as error:
        raise UsageError(f"cannot read standard input: {error.strerror}") from None
    except ValueError as error:
        raise UsageError(f"the new password is {error}") from None


def _add_role_commands(subparsers: Any) -> None:
    commands = add_group(subparsers, "role", "manage roles and their permissions", _ROLE_HELP, _ROLE_EXAMPLES)
    add = add_command(commands, "role add", run_role_add, "add a role")
    delete = add_command(commands, "role delete", run_role_delete, "delete a role")
    get = add_command(commands, "role get", run_role_get, "print the permissions of a role")
    add_command(commands, "role list", run_role_list, "list the roles")
    grant = add_command(
        commands, "role grant-permission", run_grant_permission, "permit a role to read or write keys"
    )
    summary = "revoke the permission for exactly these keys"
    revoke = add_command(commands, "role revoke-permission", run_revoke_permission, summary)
    for parser in (add, delete, get, grant, revoke):
        parser.add_argument("role", metavar="ROLE", type=_parse_name, help="name of the role")
    grant.add_argument(
        "access",
        metavar="ACCESS",
        type=word,
        choices=("read", "write", "readwrite"),
        help="read, write or readwrite",
    )
    define_range(grant)
    define_range(revoke)


def run_role_add(args: argparse.Namespace) -> Exit:
    return _run_change(args, lambda auth: auth.role_add(args.role), f"Role {args.role} created")


def run_role_delete(args: argparse.Namespace) -> Exit:
    return _run_change(args, lambda auth: auth.role_delete(args.role), f"Role {args.role} deleted")


def run_grant_permission(args: argparse.Namespace) -> Exit:
    from kvstore.client.auth import Permission

    permission = Permission(args.access, *bounds(args, is_hex=False))
    message = f"Role {args.role} updated"
    return _run_change(args, lambda auth: auth.role_grant_permission(args.role, permission), message)


def run_revoke_permission(args: argparse.Namespace) -> Exit:
    key, range_end = bounds(args, is_hex=False)
    message = (
        f"Permission of {'range' if range_end else 'key'} {_range_text(key, range_end)} is revoked from role"
    )
    return _run_change(
        args, lambda auth: auth.role_revoke_permission(args.role, key, range_end), f"{message} {args.role}"
    )


@with_client(is_write=False)
async def run_role_get(args: argparse.Namespace, client: Client, output: Output) -> None:
    _print_role(output, args.role, await client.auth.role_get(args.role))


@with_client(is_write=False)
async def run_role_list(args: argparse.Namespace, client: Client, output: Output) -> None:
    _print_names(output, await client.auth.role_list(), "role")


def _print_role(output: Output, role_name: str, role: Role) -> None:
    if output.is_json:
        permissions = {"perm": list(map(_permission_json, role.permissions))} if role.permissions else {}
        output.json({"header": header_json(role.header), **permissions})
        return
    output.line(f"Role {role_name}")
    for access in ("read", "write"):
        output.line(f"KV {access.title()}:")
        for granted, key, range_end in role.permissions:
            if access in granted:
                is_prefix = range_end != EVERY_KEY_FROM and prefix_range(key) == (key, range_end)
                text = _range_text(key, range_end) + (f" (prefix {_key_text(key)})" if is_prefix else "")
                output.line(f"\t{printable(text)}".encode())


def _range_text(key: bytes, range_end: bytes) -> str:
    if range_end == EVERY_KEY_FROM:
        return f"[{_key_text(key)}, <open ended>"
    return f"[{_key_text(key)}, {_key_text(range_end)})" if range_end else _key_text(key)


def _key_text(key: bytes) -> str:
    return key.decode("utf-8", "backslashreplace")


def _permission_json(permission: Permission) -> dict[str, Any]:
    from kvstore.client.auth import ACCESSES

    fields = {
        "permType": ACCESSES.index(permission.access),
        "key": base64.b64encode(permission.key).decode(),
        "range_end": base64.b64encode(permission.range_end).decode(),
    }
    return {field: value for field, value in fields.items() if value}


def _parse_name(text: str) -> str:
    """Parse the name of a user or a role. Errors do not quote it, since it may contain a password."""
    if not text:
        raise argparse.ArgumentTypeError("must not be empty")
    try:
        text.encode()
    except UnicodeEncodeError:
        raise argparse.ArgumentTypeError("is not UTF-8 text") from None
    return text


def _run_change(args: argparse.Namespace, change: Callable[[Auth], Awaitable[Header]], message: str) -> Exit:
    async def action(client: Client, output: Output) -> None:
        output.result(message, json={"header": header_json(await change(client.auth))})

    return run(args, action, is_write=True)


def _print_names(output: Output, result: Names, kind: str) -> None:
    """Print a list of names. `kind` is "user" or "role"."""
    if output.is_json:
        names = {f"{kind}s": result.names} if result.names else {}
        output.json({"header": header_json(result.header), **names})
    elif output.is_table:
        output.table((kind.upper(),), [(each,) for each in result.names])
    else:
        output.text_lines(result.names)
