"""The names of the commands, and the modules that define them."""

from itertools import chain
from typing import Final

SERVERS: Final = {
    "serve": ("quorumlog_cli.commands.serve", "run a member of a cluster"),
    "coordinator": (
        "quorumlog_cli.commands.coordinator",
        "run a coordinator of transactions on an existing etcd",
    ),
}
"""The commands that run a server, each with its module and its summary. --help does not import these."""

COMMANDS: Final = {
    "cluster": ("cluster",),
    "demo": ("demo",),
    "bench": ("bench",),
    "kv": ("put", "get", "del"),
    "ls": ("ls",),
    "txn": ("txn",),
    "watch": ("watch",),
    "history": ("history",),
    "undo": ("undo",),
    "export": ("export",),
    "import_keys": ("import",),
    "lease": ("lease",),
    "lock": ("lock", "elect"),
    "service": ("service",),
    "tx.command": ("tx",),
    "library": ("outbox", "tables", "check-deploy"),
    "compact": ("compact", "defrag"),
    "status": ("status", "sessions"),
    "top": ("top",),
    "doctor": ("doctor",),
    "configure": ("configure",),
    "auth": ("user", "role", "auth"),
    "members": ("members", "member", "move-leader"),
    "ack": ("ack",),
    "snapshot": ("snapshot",),
    "force_new_cluster": ("force-new-cluster",),
    "wal": ("wal",),
    "check_history": ("check-history",),
    "fault": ("fault",),
    "completion": ("completion",),
    "manual": ("manual",),
}
"""The commands of each module of quorumlog_cli.commands. Only the given command's module is imported."""

COMMAND_NAMES: Final = (*SERVERS, *chain.from_iterable(COMMANDS.values()))
