"""The format of the store's log commands: one byte for the kind of command, then a protobuf message.

The message is the client's original request, byte for byte. The receiving server parses it for validation,
and every member parses it again to apply it.

Invariant: the effect of a kind of command never changes. Logs and archives hold raw commands for years, and a
replay must reproduce the members' state exactly, including which commands fail. Any behaviour change, even a
bug fix, needs a new kind (ADR 0018).

To add a kind of command:

1. Give it the next number in `CommandKind`. Define its message in command.proto, and run proto/generate.
2. Write its handler, add that to `Interpreter._handlers`, and list its result in kvstore.results.
3. Propose it with `ApiContext.propose`, which first checks that all members support it. From then on the
   cluster cannot be downgraded (server/requests/command_kinds.py). If it enables an optional feature that
   members turn on automatically, list it in tasks/features.py. A new RPC needs an entry in
   server/requests/access_rules.py.
4. If it changes keys, extend the pre-proposal checks, which handle only puts, deletes, txns and leases:
   alarms.py, reserved.py and disk_admission.py in server/requests, and `txn.value_reads`.
5. Add it to the tools that decode the log: quorumlog_server/entry_descriptions.py for `quorumlog wal`, and
   logged_writes.py for the history checker.
"""

from enum import IntEnum


class CommandKind(IntEnum):
    """First byte of a command. Logs on disk contain it: never renumber, never reuse a number, and never
    change the effect of a kind."""

    PUT = 1
    """etcdserverpb.PutRequest"""
    DELETE_RANGE = 2
    """etcdserverpb.DeleteRangeRequest"""
    TXN = 3
    """etcdserverpb.TxnRequest"""
    PUBLISH = 4
    """quorumlogpb.PublishRequest"""
    COMPACT = 5
    """etcdserverpb.CompactionRequest"""
    PUTS = 6
    """quorumlogpb.PutsRequest: several puts that arrived together. Each has a revision of its own."""
    LEASE = 7
    """quorumlogpb.LeaseCommand"""
    TXNS = 8
    """quorumlogpb.TxnsRequest: a batch of txns that compare and change single keys."""
    AUTH = 9
    """quorumlogpb.AuthCommand"""
    ALARM = 10
    """etcdserverpb.AlarmRequest that activates or deactivates an alarm."""
    OVERLAPPING_TXN = 11
    """etcdserverpb.TxnRequest that may put a key that it also deletes (kvstore.server.requests.reserved)."""
    SESSION = 12
    """quorumlogpb.SessionCommand: a command that changes keys, and is applied at most once."""
    WRITES = 13
    """quorumlogpb.WritesRequest: a batch of any puts, deletes and txns that change only single keys."""
    FORMAT = 14
    """quorumlogpb.FormatCommand: raises the storage format to 5. A later one needs another kind."""
    CHECKED = 15
    """quorumlogpb.CheckedCommand: a command that is skipped if users or roles have changed."""


KIND_BYTES = 1

FIRST_KINDS_MAX = 5
"""The highest kind that is always allowed. Higher kinds must first be enabled in the configuration."""

COMMON_KINDS_MAX = 15
"""The highest kind supported by every member that passes the peer handshake. Raise it only to a kind that the
previous release supports."""

KINDS_MAX = 127
"""The upper bound on command kinds in any release."""


def later_kinds() -> bytes:
    """Return the kinds that must be allowed before their first use."""
    return bytes(kind for kind in CommandKind if kind > FIRST_KINDS_MAX)


PREFIXES = {kind: bytes([kind]) for kind in CommandKind}


def encode_command(kind: CommandKind, request: bytes) -> bytes:
    return PREFIXES[kind] + request
