"""Runs quorumlog as if it were a later release that knows one more kind of command.

    python later_release.py serve ARGS...

The new command is a put, and clients send it with etcdserverpb.Later/Put. The product has no code for
this: this program replaces some of its functions before it starts.
"""

import sys
from typing import Any

import quorumlog_server.member.process  # noqa: F401 - its modules must import the real CommandKind
from kvstore import commands
from kvstore.commands import CommandKind
from kvstore.interpreter import Interpreter
from kvstore.pb.rpc_pb2 import PutRequest, PutResponse
from kvstore.server import Method
from quorumlog_cli.main import main
from quorumlog_server.member import ports

LATER = max(CommandKind) + 1
METHOD = "Later/Put"


def _build_methods(context: Any) -> dict[str, Any]:
    async def put(request: PutRequest, call: Any) -> PutResponse:
        await context.propose(LATER, call)
        return PutResponse()

    path = f"/etcdserverpb.{METHOD}"
    return {**build_methods(context), path: Method(path, PutRequest, put)}


def _apply_one(self: Any, state: Any, command: Any) -> object:
    if command.data[0] == LATER:
        command = command._replace(data=bytes([CommandKind.PUT]) + command.data[1:])
    return apply_one(self, state, command)


if __name__ == "__main__":
    build_methods, apply_one = ports.build_methods, Interpreter.apply
    commands.CommandKind = [*CommandKind, LATER]
    commands.PREFIXES[LATER] = bytes([LATER])
    ports.build_methods = _build_methods
    Interpreter.apply = _apply_one
    sys.exit(main())
