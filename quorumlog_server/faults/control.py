"""Fault injection in a running member, controlled through a UNIX socket in its data directory.

This requires --enable-fault-injection. Anyone who can write to the socket can partition the member, so only
its owner may use it (mode 0600), and it is not reachable over a network. Each request and each response is
one line of JSON:

    {"op": "show"}
    {"op": "observe", "after": 120}
    {"op": "compact"}
    {"op": "heal"}
    {"op": "set", "links": [{"peers": ["n2", "http://127.0.0.1:2400"], "direction": "both", "cut": true},
                            {"peers": "all", "delay_ms": 100, "loss_percent": 5}]}

    {"ok": true, "member": ..., "links": [...], "counters": {...}}
    {"ok": false, "error": "..."}

`set` updates the given fields, link by link in order, and leaves the rest unchanged. If any part is invalid,
it changes nothing. A member is identified by its name, its id (in hexadecimal) or a peer URL.
`observe` is `show` with an extra field, "raft": this member's Raft state, for the live view.
`compact` drops the applied entries from the Raft log, and returns the last index as "compacted_index".
"""

import asyncio
import json
import os
import socket
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import asdict, replace
from typing import Any, Final, NamedTuple

from kvstore.store import Store
from quorumlog_server.entry_descriptions import describe
from quorumlog_server.faults.client import LINE_BYTES_MAX, SOCKET_NAME, peer_name, socket_path
from raft import (
    Direction,
    FaultyTransport,
    Link,
    LinkRule,
    ListenError,
    LogIndex,
    Node,
    NodeId,
    NodeStatus,
    RaftError,
)
from raft.internal import policy_index

SOCKET_MODE: Final = 0o600

CLIENTS_MAX: Final = 16
"""The limit on concurrent connections, so that a script that leaks them cannot exhaust memory."""

LINKS_MAX: Final = 256

_ARGUMENTS: Final = {"set": ("links",), "observe": ("after",)}

_DIRECTIONS: Final[Mapping[str, tuple[Direction, ...]]] = {
    "both": tuple(Direction),
    "out": (Direction.OUT,),
    "in": (Direction.IN,),
}

OLDEST_ENTRIES_MAX: Final = 8
NEWEST_ENTRIES_MAX: Final = 48
"""An observation includes at most this many of the oldest and newest entries. The oldest show what replaced
uncommitted entries."""
READ_BYTES_MAX: Final = 1024 * 1024
"""The most data to read from each end of the log, since reading blocks the event loop."""


class MemberName(NamedTuple):
    node_id: NodeId
    name: str
    """Empty while it is unknown."""
    peer_urls: tuple[str, ...]


class FaultRequestError(ValueError):
    """The request is invalid. Nothing was changed."""


class FaultControl:
    """Executes the requests that arrive on a member's fault injection socket."""

    def __init__(
        self,
        own: NodeId,
        transport: FaultyTransport,
        members: Callable[[], Iterable[MemberName]],
        observe: Callable[[LogIndex], dict[str, Any]],
        compact: Callable[[], Awaitable[LogIndex]],
    ) -> None:
        """Control `transport`. `members` returns all currently known members, including this one. `observe`
        and `compact` implement the operations of the same names."""
        self._compact = compact
        self._observe = observe
        self._own_id = own
        self._transport = transport
        self._members = members

    async def answer(self, line: bytes) -> dict[str, Any]:
        """Return the response to one request line, even a malformed one."""
        try:
            # Huge numbers can raise OverflowError, and deep nesting RecursionError.
            request = json.loads(line)
            extra_fields = await self._execute(request)
        except (FaultRequestError, RaftError, TimeoutError) as error:
            return failure(str(error))
        except ValueError, OverflowError, RecursionError:
            return failure(
                "not a request: expected one JSON object per line (see `quorumlog manual fault-testing`)"
            )
        return self._state() | extra_fields

    async def _execute(self, request: Any) -> dict[str, Any]:
        """Execute a request, and return the operation-specific response fields."""
        if not isinstance(request, dict):
            raise FaultRequestError("a request must be a JSON object")
        op = request.get("op")
        _check_keys(request, {"op", *_ARGUMENTS.get(_text(op), ())})
        if op == "observe":
            if type(after := request.get("after", 0)) is not int:
                raise FaultRequestError("after: must be a log index")
            return {"raft": self._observe(after)}
        if op == "compact":
            return {"compacted_index": await self._compact()}
        if op == "heal":
            self._transport.set_rules({})
        elif op == "set":
            self._set(request.get("links"))
        elif op != "show":
            raise FaultRequestError(f"unknown operation {op!r}: use show, observe, compact, set or heal")
        return {}

    def _set(self, changes: Any) -> None:
        if not isinstance(changes, list) or not 0 < len(changes) <= LINKS_MAX:
            raise FaultRequestError(f"links: must be a list of 1 to {LINKS_MAX} changes")
        others = [member for member in self._members() if member.node_id != self._own_id]
        rules = dict(self._transport.rules)
        for change in changes:
            if not isinstance(change, dict):
                raise FaultRequestError("links: each item must be a JSON object")
            _check_keys(change, {"peers", "direction", "cut", "delay_ms", "loss_percent"})
            directions = _DIRECTIONS.get(_text(change.get("direction", "both")))
            if directions is None:
                raise FaultRequestError("direction: must be both, out or in")
            fields = _rule_fields(change)
            for node_id in self._resolve_peers(change.get("peers"), others):
                for direction in directions:
                    link = Link(node_id, direction)
                    rules[link] = _update_rule(rules.get(link, LinkRule()), fields)
        self._transport.set_rules(rules)

    def _resolve_peers(self, peers: Any, others: list[MemberName]) -> list[NodeId]:
        if peers == "all":
            return [member.node_id for member in others]
        if not isinstance(peers, list) or not all(isinstance(peer, str) for peer in peers):
            raise FaultRequestError('peers: must be a list of names, ids or peer URLs, or "all"')
        return [_find_member(peer, others) for peer in peers]

    def _state(self) -> dict[str, Any]:
        members = {member.node_id: member for member in self._members()}
        links: list[dict[str, Any]] = []
        for link, rule in self._transport.rules.items():
            links.append(
                {
                    "peer": _member_json(members.get(link.peer, MemberName(link.peer, "", ()))),
                    "direction": link.direction.value,
                    "cut": rule.is_cut,
                    "delay_ms": rule.delay_ms,
                    "loss_percent": rule.loss_percent,
                    "waiting": self._transport.waiting(link),
                }
            )
        # Sort by member, since the order in which the rules were created is irrelevant.
        links.sort(key=lambda link: (peer_name(link["peer"]), link["direction"] == Direction.IN.value))
        return {
            "ok": True,
            "member": _member_json(members.get(self._own_id, MemberName(self._own_id, "", ()))),
            "links": links,
            "counters": asdict(self._transport.fault_stats),
        }


def failure(text: str) -> dict[str, Any]:
    return {"ok": False, "error": text}


def _member_json(member: MemberName) -> dict[str, Any]:
    return {"id": member.node_id, "name": member.name, "peer_urls": list(member.peer_urls)}


def _find_member(text: str, others: Iterable[MemberName]) -> NodeId:
    matches = {
        member.node_id
        for member in others
        if (text and text in (member.name, f"{member.node_id:x}"))
        or text.rstrip("/").lower() in [url.rstrip("/").lower() for url in member.peer_urls]
    }
    if len(matches) != 1:
        subject = "several other members are" if matches else "no other member is"
        raise FaultRequestError(f"{subject} called {text!r} here")
    return matches.pop()


def _check_keys(request: Mapping[str, Any], allowed: set[str]) -> None:
    unknown = sorted(request.keys() - allowed)
    if unknown:
        raise FaultRequestError(f"unknown field {unknown[0]!r}: expected {', '.join(sorted(allowed))}")


def _text(value: Any) -> str:
    return value if isinstance(value, str) else ""


def _rule_fields(change: Mapping[str, Any]) -> dict[str, Any]:
    fields: dict[str, Any] = {}
    for key, name, kind in (
        ("cut", "is_cut", bool),
        ("delay_ms", "delay_ms", int),
        ("loss_percent", "loss_percent", (int, float)),
    ):
        if key in change:
            value = change[key]
            if not isinstance(value, kind) or (kind is not bool and isinstance(value, bool)):
                raise FaultRequestError(f"{key}: must be {'true or false' if kind is bool else 'a number'}")
            fields[name] = value
    if not fields:
        raise FaultRequestError("a change needs at least one of cut, delay_ms and loss_percent")
    return fields


def _update_rule(rule: LinkRule, fields: Mapping[str, Any]) -> LinkRule:
    try:
        return replace(rule, **fields)
    except ValueError as error:
        raise FaultRequestError(str(error)) from None


class FaultSocket:
    """The server on the UNIX socket. No client behaviour can bring down the member."""

    def __init__(self, data_dir: str, control: FaultControl) -> None:
        self._data_dir = data_dir
        self._control = control
        self._server: asyncio.Server | None = None
        self._clients: dict[asyncio.Task[Any], asyncio.StreamWriter] = {}

    async def start(self) -> None:
        """Start listening. Raises ListenError. The caller holds the data directory's lock, so any existing
        socket was left by a killed process."""
        listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        try:
            with socket_path(self._data_dir) as path:
                with suppress(FileNotFoundError):
                    os.unlink(path)
                listener.bind(path)
                # No client can connect yet, since the socket is not listening.
                os.chmod(path, SOCKET_MODE)
            listener.listen()
            listener.setblocking(False)
            self._server = await asyncio.start_unix_server(self._serve, sock=listener, limit=LINE_BYTES_MAX)
        except OSError as error:
            listener.close()
            raise ListenError(
                f"cannot listen on {os.path.join(self._data_dir, SOCKET_NAME)}, "
                f"which --enable-fault-injection requires: {error.strerror or error}"
            ) from error

    async def stop(self) -> None:
        """Remove the socket and close every connection."""
        if self._server is None:
            return
        self._server.close()
        self._server = None
        with suppress(OSError), socket_path(self._data_dir) as path:
            os.unlink(path)
        for writer in self._clients.values():
            # Aborted rather than cancelled: asyncio's streams would report a cancelled task.
            writer.transport.abort()
        if self._clients:
            await asyncio.wait(list(self._clients))

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._clients[task] = writer
        try:
            if len(self._clients) > CLIENTS_MAX:
                _send(writer, failure(f"{CLIENTS_MAX} connections are already open"))
            elif self._server is not None:  # None: it was accepted while the socket was being closed
                await self._answer_lines(reader, writer)
        except ConnectionError:
            pass  # the client disconnected
        finally:
            writer.close()
            with suppress(ConnectionError):
                await writer.wait_closed()
            del self._clients[task]

    async def _answer_lines(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while True:
            try:
                line = await reader.readline()
            except ValueError:
                # Close the connection, since we no longer know where the next request begins.
                _send(writer, failure(f"the request exceeds {LINE_BYTES_MAX} bytes"))
                return
            if not line or self._server is None:
                return
            _send(writer, await self._control.answer(line))
            await writer.drain()


def _send(writer: asyncio.StreamWriter, answer: Mapping[str, Any]) -> None:
    writer.write(json.dumps(answer, separators=(",", ":")).encode() + b"\n")


def observe(node: Node, store: Store, after: LogIndex) -> dict[str, Any]:
    """Return the state of this member, with its entries after the index `after`. Raises StorageError.

    The state is computed on demand from local data, without sending messages. This works in a minority too,
    and costs nothing while unused. The cost of a response does not grow with the load.
    """
    status = node.status()
    return {
        "role": "learner" if node.is_learner else status.role.value,
        "term": status.term,
        "leader": status.leader,
        "first_index": status.first_index,
        "snapshot_index": status.snapshot_index,
        "last_index": status.last_index,
        "stable_index": status.stable_index,
        "commit_index": status.commit_index,
        "applied_index": status.applied_index,
        "entries": _entries(node, range(max(after + 1, status.first_index), status.last_index + 1)),
        "role_changes": [
            change._asdict() | {"role": change.role.value, "leader_reason": change.leader_reason.name.lower()}
            for change in node.role_changes
        ],
        "members": [
            {"id": i, "peer_urls": m.peer_urls, "is_learner": m.is_learner, "labels": dict(m.labels)}
            for i, m in node.members.items()
        ],
        "policy": _policy(node),
        "replication": _replication(node, status),
        "is_auth_enabled": store.auth.is_enabled,
    }


def _entries(node: Node, indexes: range) -> list[dict[str, Any]]:
    newest = [*_describe_entries(node, reversed(indexes[-NEWEST_ENTRIES_MAX:]))]
    older = indexes[: len(indexes) - len(newest)]
    return [*_describe_entries(node, older[:OLDEST_ENTRIES_MAX]), *reversed(newest)]


def _describe_entries(node: Node, indexes: Iterable[LogIndex]) -> Iterator[dict[str, Any]]:
    read_bytes = 0
    for index in indexes:
        if read_bytes >= READ_BYTES_MAX or (entry := node.log_entry(index)) is None:
            return
        read_bytes += len(entry.data)
        yield {"index": index, "term": entry.term, **describe(entry)._asdict()}


def _policy(node: Node) -> dict[str, Any] | None:
    settings = node.acks.settings
    if not settings.policy.is_on:
        return None
    return {
        "state": settings.state.value,
        "replicas": settings.policy.requirement.replicas,
        "rules": [str(rule) for rule in settings.policy.requirement.rules],
        "on_timeout": settings.policy.on_timeout.value,
        "is_met": node.ack_stats.health.is_met,
    }


def _replication(node: Node, status: NodeStatus) -> dict[str, Any] | None:
    """Return the members' replication progress, which only the leader has locally."""
    if status.leader != status.node_id:
        return None
    view = node.acks
    persisted = {i: member.persisted_index for i, member in view.members.items()}
    policy = view.settings.policy
    return {
        "persisted": [*persisted.items()],
        "majority_index": view.membership.quorum_index(persisted),
        "policy_index": policy_index(policy.requirement, view) if policy.is_on else None,
    }
