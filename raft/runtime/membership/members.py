"""The members and their addresses, decoded from the core's configurations.

The core stores a few opaque bytes per member. They hold the peer URLs and, once another member has seen it,
the data directory's incarnation. A member that returns under its old id with a different disk is therefore
rejected even by members that never connected to it (known bug 47).
"""

import json
import logging
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Final

from raft.core.membership_codec import DETAILS_BYTES_MAX
from raft.core.ready import MembershipView
from raft.core.types import NO_NODE, Labels, Membership, NodeId
from raft.storage.directory import InitialMember
from raft.storage.inspection import Inspection
from raft.transport.address import address_of, stored_address_of
from raft.transport.codec import ADDRESSES_MAX
from raft.transport.interface import URL_CHARS_MAX, ClusterDescription, DescribedMember, Peer

logger = logging.getLogger(__name__)

PEER_URLS_MAX: Final = ADDRESSES_MAX

FORMER_MEMBERS_MAX: Final = 16

_ID_MAX: Final = (1 << 64) - 1


@dataclass(frozen=True, slots=True)
class MemberInfo:
    """One member, as the last committed configuration describes it."""

    node_id: NodeId
    peer_urls: tuple[str, ...]
    incarnation: int = 0
    """Identifies its data directory; 0 until another member has seen it."""
    is_learner: bool = False
    """A learner receives the log but does not vote."""
    labels: Labels = ()
    """(name, value) pairs, which rules of the ack policy refer to."""


def check_peer_urls(peer_urls: Iterable[str]) -> tuple[str, ...]:
    """Validate and return `peer_urls`. Raises ValueError unless there is at least one, there are not too
    many, and each is http://host:port."""
    if isinstance(peer_urls, str):
        raise ValueError(f"peer_urls must be a tuple: ({peer_urls!r},)")
    urls = tuple(peer_urls)
    encode_details(urls, _ID_MAX)
    for url in urls:
        address_of(url)
    return urls


def _stored_peer_urls(peer_urls: Iterable[str]) -> tuple[str, ...]:
    urls = tuple(peer_urls)
    if not 0 < len(urls) <= PEER_URLS_MAX:
        raise ValueError(f"got {len(urls)} peer URLs; a member must have 1 to {PEER_URLS_MAX}")
    for url in urls:
        if len(url) > URL_CHARS_MAX:
            raise ValueError(f"a peer URL is longer than {URL_CHARS_MAX} characters")
        stored_address_of(url)
    return urls


def encode_details(peer_urls: Iterable[str], incarnation: int = 0) -> bytes:
    """Encode a member's details for the configuration. Raises ValueError."""
    content: dict[str, object] = {"peer_urls": _stored_peer_urls(peer_urls)}
    if incarnation:
        content["incarnation"] = f"{incarnation:x}"
    data = json.dumps(content, separators=(",", ":")).encode()
    if len(data) > DETAILS_BYTES_MAX:
        raise ValueError(f"member details take {len(data)} bytes; the limit is {DETAILS_BYTES_MAX}")
    return data


def decode_details(data: bytes) -> tuple[tuple[str, ...], int]:
    """Return (peer URLs, incarnation). Raises ValueError."""
    if not data:
        return (), 0
    try:
        content = json.loads(data)
        urls = _stored_peer_urls(content["peer_urls"])
        incarnation = int(content.get("incarnation", "0"), 16)
    except (KeyError, TypeError, AttributeError, RecursionError) as error:
        raise ValueError(f"invalid member details ({type(error).__name__})") from None
    if not 0 <= incarnation <= _ID_MAX:
        raise ValueError("an incarnation must fit in 64 bits")
    return urls, incarnation


def initial_membership(members: Mapping[NodeId, InitialMember]) -> Membership:
    """Return the configuration at index 0."""
    return Membership(
        voters=frozenset(members),
        details=tuple((node_id, encode_details(members[node_id].peer_urls)) for node_id in sorted(members)),
    )


def member_infos(membership: Membership) -> dict[NodeId, MemberInfo]:
    """Return every member of `membership`, in the order of ids."""
    details = dict(membership.details)
    labels = dict(membership.labels)
    infos = {}
    for node_id in sorted(membership.members):
        try:
            urls, incarnation = decode_details(details.get(node_id, b""))
        except ValueError as error:
            # Written by a newer or faulty program. The member still counts.
            logger.error("member %x has no address: %s", node_id, error)
            urls, incarnation = (), 0
        infos[node_id] = MemberInfo(
            node_id, urls, incarnation, not membership.is_voter(node_id), labels.get(node_id, ())
        )
    return infos


def logged_membership(found: Inspection) -> Membership:
    """Return the newest configuration in a data directory, committed or not."""
    assert found.directory is not None, "the data directory is not initialized"
    known = found.memberships()
    return known[-1][1] if known else initial_membership(found.directory.members)


def logged_members(found: Inspection) -> dict[NodeId, MemberInfo]:
    """Return the members of the newest configuration in a data directory, committed or not."""
    return member_infos(logged_membership(found))


def logged_owner(found: Inspection) -> MemberInfo | None:
    """Return the data directory's own member, from the newest logged configuration that lists it."""
    own_id = found.directory.identity.node_id if found.directory is not None else NO_NODE
    listing = [membership for _, membership in found.memberships() if own_id in membership.members]
    return member_infos(listing[-1])[own_id] if listing else None


class Members:
    """The group's members as of the core's last report. `moved` has extra addresses to try, besides those in
    the configuration."""

    def __init__(
        self,
        own_id: NodeId,
        initial: Mapping[NodeId, InitialMember],
        view: MembershipView,
        moved: Mapping[NodeId, tuple[str, ...]] | None = None,
    ) -> None:
        self._own_id = own_id
        self._moved = moved or {}
        self.initial_names = {node_id: member.name for node_id, member in initial.items()}
        self._initial = member_infos(initial_membership(initial))
        self._all: dict[NodeId, MemberInfo] = {}
        self._former: dict[NodeId, MemberInfo] = {}
        """The most recently removed members, one of which may still be the leader."""
        self.update(view)

    def update(self, view: MembershipView) -> None:
        before = self._all
        self.view = view
        self.committed: Mapping[NodeId, MemberInfo] = member_infos(view.committed)
        """The members in the last committed configuration, which cannot be rolled back."""
        if view.effective_index == view.committed_index:
            self.effective = self.committed
        else:
            self.effective = member_infos(view.effective)
        self.is_learner = not view.effective.is_voter(self._own_id)
        """Whether this node has no vote. Also true before it learns that it is a member."""
        self._all = {**self.committed, **self.effective}
        self._former = {
            **self._former,
            **{node_id: info for node_id, info in before.items() if node_id not in self._all},
        }
        for node_id in list(self._former)[:-FORMER_MEMBERS_MAX]:
            del self._former[node_id]

    @property
    def is_removed(self) -> bool:
        """Whether this node was certainly removed."""
        return self._own_id in self.view.committed.removed

    @property
    def others(self) -> list[NodeId]:
        """All other members, learners included."""
        return sorted(self.effective.keys() - {self._own_id})

    def peers(self, leader: NodeId) -> tuple[list[Peer], frozenset[NodeId]]:
        """Return which members to connect to, and which ids to refuse as removed.

        The leader is neither disconnected nor refused, even if it was removed: it is still transferring
        leadership. A member stays connected as long as its removal may be rolled back.
        """
        infos = self._all
        if leader in self._former and leader not in infos:
            infos = {**infos, leader: self._former[leader]}
        peers = [
            Peer(node_id, self.initial_names.get(node_id, ""), self._addresses(info))
            for node_id, info in sorted(infos.items())
            if node_id != self._own_id and info.peer_urls
        ]
        return peers, frozenset(self.view.committed.removed) - {leader, NO_NODE}

    def _addresses(self, info: MemberInfo) -> tuple[str, ...]:
        urls = (*info.peer_urls, *self._moved.get(info.node_id, ()))
        return tuple(dict.fromkeys(map(stored_address_of, urls)))

    def known_incarnation(self, node_id: NodeId) -> int:
        """Return a member's incarnation according to the configuration, 0 if it has none."""
        info = self.effective.get(node_id) or self.committed.get(node_id)
        return info.incarnation if info is not None else 0

    def describe(
        self, cluster_id: int, application: bytes, seen: Mapping[NodeId, int], *, has_begun: bool
    ) -> ClusterDescription:
        """Return the description that a new member needs to join. `seen` has the incarnations seen in
        handshakes, which the configuration may still lack. `has_begun` is whether this member has a term or
        an entry.

        A sole voter reports even its uncommitted configuration. The addition of a second voter cannot commit
        until that voter runs, and no other member can roll back the sole voter's log.
        """
        members = self.effective if len(self.view.committed.voters) == 1 else self.committed
        return ClusterDescription(
            cluster_id=cluster_id,
            members=tuple(_describe_member(info, seen.get(node_id, 0)) for node_id, info in members.items()),
            initial=tuple(map(_describe_member, self._initial.values())),
            removed=self.view.committed.removed,
            application=application,
            is_founding=not has_begun and self._own_id in self._initial,
        )


def _describe_member(info: MemberInfo, seen: int = 0) -> DescribedMember:
    return DescribedMember(
        node_id=info.node_id,
        peer_urls=info.peer_urls,
        is_learner=info.is_learner,
        incarnation=info.incarnation or seen,
    )
