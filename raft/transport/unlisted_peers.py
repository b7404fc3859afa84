"""Peers that are not in this member's configuration yet, but must be answered.

A member's configuration may not yet include its leader or a candidate (dissertation 4.2.2), but it must still
accept and answer their messages. Any sender that knows the cluster id and advertises an address is therefore
accepted as an *unlisted peer*. Messages are sent to it while it has an inbound stream or pipe, and for a
grace period afterwards.

    unknown --handshake--> unlisted --set_peers names it--> peer
                             |--its last stream ends, and no new one comes in time--> forgotten
                             '--it has no stream, and another one needs its slot--> forgotten

The handshake does not authenticate the sender. Use a network that only members can reach. Anyone who reaches
the peer port and knows the cluster's id can

* act as an unlisted peer, or impersonate any member that is not connected. The core counts only votes of
  voters and acknowledgements of members, and an unlisted peer is neither.
* have this member dial any host:port and send its handshake there. This works for UNLISTED_PEERS_MAX
  addresses at a time, each once in `reconnect_max_s`.
* take all UNLISTED_PEERS_MAX slots. Members that are not listed here yet then get no answers until slots are
  free. Listed members are not affected.
* claim that this member was rolled back (raft/runtime/membership/first_vote.py). It then has no vote until it
  has caught up with a leader.

A refusal from an unlisted peer is not fatal, because anyone could send one. The exception is a member that
knows no peers: it may be the wiped first member of a cluster that has since grown. Only unlisted peers can
report that its incarnation or bootstrap fingerprint is wrong, so it stops when they do. So does any initial
member with `detects_second_cluster`, since all initial members may have lost their disks.
"""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from raft.core.types import NodeId
from raft.transport import codec
from raft.transport.address import check_address
from raft.transport.interface import Peer

UNLISTED_PEERS_MAX: Final = 16
"""Enough for two whole clusters of seven. Members are unlisted only until the local log catches up."""


class _UnlistedPeer:
    """An unlisted peer, from its first stream until it is forgotten."""

    def __init__(self, peer: Peer) -> None:
        self.peer = peer
        self.streams = 0
        """The number of its open streams and pipes to this member."""
        self.expiry: asyncio.TimerHandle | None = None


class UnlistedPeers:
    """The current unlisted peers. `on_added` is called for each new one, and again if its addresses change.
    `on_forgotten` is called when one is forgotten, but not when it becomes a peer."""

    def __init__(
        self, grace_s: float, on_added: Callable[[Peer], None], on_forgotten: Callable[[NodeId], None]
    ) -> None:
        self._grace_s = grace_s
        self._on_added = on_added
        self._on_forgotten = on_forgotten
        self._peers: dict[NodeId, _UnlistedPeer] = {}

    def __contains__(self, node_id: NodeId) -> bool:
        return node_id in self._peers

    def __len__(self) -> int:
        return len(self._peers)

    def get(self, node_id: NodeId) -> Peer | None:
        unlisted = self._peers.get(node_id)
        return None if unlisted is None else unlisted.peer

    def refusal_reason(self, hello: codec.Handshake) -> str | None:
        """Return why the sender of `hello` cannot be accepted, or None if it can."""
        if not hello.addresses:
            return "and gives no address to reply to"
        for address in hello.addresses:
            try:
                check_address(address)
            except ValueError as error:
                return f"and gives a {error}"
        is_full = len(self._peers) >= UNLISTED_PEERS_MAX and self._oldest_idle() is None
        if hello.sender not in self._peers and is_full:
            return f"and {UNLISTED_PEERS_MAX} other unlisted members already occupy all slots"
        return None

    @contextmanager
    def track(self, hello: codec.Handshake) -> Iterator[None]:
        """Keep the sender of `hello`, which must not have been refused, while its stream or pipe is open."""
        unlisted = self._peers.get(hello.sender)
        if unlisted is None:
            if len(self._peers) >= UNLISTED_PEERS_MAX and (idle := self._oldest_idle()) is not None:
                self._forget(idle)
            unlisted = self._peers[hello.sender] = _UnlistedPeer(_peer(hello))
            self._on_added(unlisted.peer)
        elif unlisted.peer.addresses != hello.addresses:
            unlisted.peer = _peer(hello)
            self._on_added(unlisted.peer)
        unlisted.streams += 1
        if unlisted.expiry is not None:
            unlisted.expiry.cancel()
            unlisted.expiry = None
        try:
            yield
        finally:
            unlisted.streams -= 1
            if not unlisted.streams and self._peers.get(hello.sender) is unlisted:
                loop = asyncio.get_running_loop()
                unlisted.expiry = loop.call_later(self._grace_s, self._forget, hello.sender)

    def remove(self, node_id: NodeId) -> bool:
        """Remove a peer that is now listed or was removed from the cluster. Return whether it was present."""
        unlisted = self._peers.pop(node_id, None)
        if unlisted is not None and unlisted.expiry is not None:
            unlisted.expiry.cancel()
        return unlisted is not None

    def stop(self) -> None:
        for node_id in list(self._peers):
            self.remove(node_id)

    def _oldest_idle(self) -> NodeId | None:
        """Return the oldest unlisted peer without a stream, or None."""
        return next((node_id for node_id, unlisted in self._peers.items() if not unlisted.streams), None)

    def _forget(self, node_id: NodeId) -> None:
        if self.remove(node_id):
            self._on_forgotten(node_id)


def _peer(hello: codec.Handshake) -> Peer:
    # Ignore the peer's own name, which is untrusted and would be logged.
    return Peer(hello.sender, "unlisted member", hello.addresses)
