"""role: manages roles, and their permissions."""

from __future__ import annotations

import argparse
import base64
from typing import TYPE_CHECKING, Any

from kvstore.key_ranges import EVERY_KEY_FROM, prefix_range
from quorumlog_cli.commands.auth.common import name, print_names, run_change
from quorumlog_cli.commands.kv import bounds, define_range
from quorumlog_cli.console.arguments import add_command, add_group, word
from quorumlog_cli.console.exits import Exit
from quorumlog_cli.console.output import Output, header_json
from quorumlog_cli.console.runner import with_client

if TYPE_CHECKING:
    from kvstore.client import Client
    from kvstore.client.auth import Permission, Role

_HELP = """\
A role permits its users to read or write some keys. The role root permits everything, and is needed to change
roles once authentication is on.
"""

_EXAMPLES = """\
examples:
  quorumlog role add config-reader
  quorumlog role grant-permission config-reader read config/ --prefix
  quorumlog role get config-reader
"""


def add_arguments(subparsers: Any) -> None:
    commands = add_group(subparsers, "role", "manage roles and their permissions", _HELP, _EXAMPLES)
    add = add_command(commands, "role add", run_add, "add a role")
    delete = add_command(commands, "role delete", run_delete, "delete a role")
    get = add_command(commands, "role get", run_get, "print the permissions of a role")
    add_command(commands, "role list", run_list, "list the roles")
    grant = add_command(commands, "role grant-permission", run_grant, "permit a role to read or write keys")
    summary = "revoke the permission for exactly these keys"
    revoke = add_command(commands, "role revoke-permission", run_revoke, summary)
    for parser in (add, delete, get, grant, revoke):
        parser.add_argument("role", metavar="ROLE", type=name, help="name of the role")
    grant.add_argument(
        "access",
        metavar="ACCESS",
        type=word,
        choices=("read", "write", "readwrite"),
        help="read, write or readwrite",
    )
    define_range(grant)
    define_range(revoke)


def run_add(args: argparse.Namespace) -> Exit:
    return run_change(args, lambda auth: auth.role_add(args.role), f"Role {args.role} created")


def run_delete(args: argparse.Namespace) -> Exit:
    return run_change(args, lambda auth: auth.role_delete(args.role), f"Role {args.role} deleted")


def run_grant(args: argparse.Namespace) -> Exit:
    from kvstore.client.auth import Permission

    permission = Permission(args.access, *bounds(args, is_hex=False))
    done = f"Role {args.role} updated"
    return run_change(args, lambda auth: auth.role_grant_permission(args.role, permission), done)


def run_revoke(args: argparse.Namespace) -> Exit:
    key, range_end = bounds(args, is_hex=False)
    done = f"Permission of {'range' if range_end else 'key'} {_keys(key, range_end)} is revoked from role"
    return run_change(
        args, lambda auth: auth.role_revoke_permission(args.role, key, range_end), f"{done} {args.role}"
    )


@with_client(is_write=False)
async def run_get(args: argparse.Namespace, client: Client, output: Output) -> None:
    print_role(output, args.role, await client.auth.role_get(args.role))


@with_client(is_write=False)
async def run_list(args: argparse.Namespace, client: Client, output: Output) -> None:
    print_names(output, await client.auth.role_list(), "role")


def print_role(output: Output, role_name: str, role: Role) -> None:
    from quorumlog._text.printable import printable

    if output.is_json:
        permissions = {"perm": list(map(_json, role.permissions))} if role.permissions else {}
        output.json({"header": header_json(role.header), **permissions})
        return
    output.line(f"Role {role_name}")
    for access in ("read", "write"):
        output.line(f"KV {access.title()}:")
        for granted, key, range_end in role.permissions:
            if access in granted:
                is_prefix = range_end != EVERY_KEY_FROM and prefix_range(key) == (key, range_end)
                text = _keys(key, range_end) + (f" (prefix {_text(key)})" if is_prefix else "")
                output.line(f"\t{printable(text)}".encode())


def _keys(key: bytes, range_end: bytes) -> str:
    if range_end == EVERY_KEY_FROM:
        return f"[{_text(key)}, <open ended>"
    return f"[{_text(key)}, {_text(range_end)})" if range_end else _text(key)


def _text(key: bytes) -> str:
    return key.decode("utf-8", "backslashreplace")


def _json(permission: Permission) -> dict[str, Any]:
    from kvstore.client.auth import ACCESSES

    fields = {
        "permType": ACCESSES.index(permission.access),
        "key": base64.b64encode(permission.key).decode(),
        "range_end": base64.b64encode(permission.range_end).decode(),
    }
    return {field: value for field, value in fields.items() if value}
