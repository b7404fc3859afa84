"""Tracks the state of etcd: its members, their addresses, and whether it is full or requires a login.

Only the --store endpoints are queried. Some etcd releases report their status only to root, and 3.5.28 also
restricts its alarms. For those releases, a txn that never writes detects whether etcd is full.
"""

import asyncio
import logging
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Final

from coordinator.cluster import Cluster, Member
from coordinator.errors import NotFound
from coordinator.storage.keys import MARKER
from coordinator.storage.registry import INSTANCES_MAX, REGISTRATIONS_BYTES_MAX, layout_of
from kvstore import client
from kvstore.client import (
    AuthenticationFailed,
    Client,
    ClientError,
    Compare,
    MemberStatus,
    PermissionDenied,
    Put,
    RequestRefused,
    Txn,
)
from kvstore.errors import AUTH_FAILED, NO_SPACE
from raft import ConfigError
from raft.internal import address_of

logger = logging.getLogger("quorumlog.coordinator")

REFRESH_INTERVAL_S: Final = 1.0
STATUS_TIMEOUT_S: Final = 1.0
"""A member that takes longer than this to report its status counts as unreachable."""
LOGIN_HELP: Final = "Check --store-user, and --store-password-file or QUORUMLOG_STORE_PASSWORD"
NO_SPACE_ALARM: Final = "NOSPACE"
NO_SPACE_HELP: Final = (
    "etcd is full, so no transaction can begin or continue. Compact it, defragment it, and disarm its alarm: "
    "see `quorumlog manual coordinator-on-etcd`"
)
SPACE_PROBE: Final = Txn((Compare("MOD", MARKER, "<", 0),), (Put(MARKER),))
"""A txn whose condition never holds. A full etcd still rejects it, because it contains a put."""


class EtcdView:
    """The state of the etcd cluster, refreshed periodically."""

    def __init__(self, name: str, etcd: Client, anonymous: Client | None = None) -> None:
        """Start with an empty view. `name` is this process's name. `anonymous` is a client without
        credentials that detects whether etcd requires a login, or None if that is irrelevant."""
        self._anonymous = anonymous
        self._name = name
        self._client = etcd
        self._members: tuple[client.Member, ...] = ()
        self.statuses: dict[str, MemberStatus] = {}
        """The latest responses, by endpoint."""
        self._errors: dict[str, ClientError] = {}
        """The errors of the endpoints that returned no status."""
        self._member_by_endpoint: dict[str, int] = {}
        """The member that last responded at each endpoint. A member may advertise another address."""
        self.is_full = False
        self.requires_login = False

    async def run(self) -> None:
        """Keep the view up to date. Raises ConfigError once etcd rejects the password, so that the process
        exits: a restart rereads the password, whereas retrying would only burden etcd with failed logins."""
        while True:
            await asyncio.sleep(REFRESH_INTERVAL_S)
            await self.refresh()
            with suppress(ClientError):
                await self.probe_login()
            if not self.statuses and any(
                error.message == AUTH_FAILED.message for error in self._errors.values()
            ):
                raise ConfigError([f"--store: etcd no longer accepts the password. {LOGIN_HELP}"])

    async def refresh(self, timeout_s: float = STATUS_TIMEOUT_S) -> None:
        results, _ = await asyncio.gather(
            self._client.status_all(timeout_s=timeout_s), self._list_members(timeout_s)
        )
        self.statuses = {url: result for url, result in results.items() if isinstance(result, MemberStatus)}
        self._errors = {url: result for url, result in results.items() if isinstance(result, ClientError)}
        self._member_by_endpoint |= {url: status.header.member_id for url, status in self.statuses.items()}
        if self.statuses:
            self._set_full(
                any(NO_SPACE_ALARM in text for status in self.statuses.values() for text in status.errors)
            )
        elif any(isinstance(error, PermissionDenied) for error in self._errors.values()):
            await self._probe_space(timeout_s)

    async def probe_login(self, timeout_s: float = STATUS_TIMEOUT_S) -> None:
        """Update `requires_login`. Raises ClientError."""
        if self._anonymous is None:
            return
        try:
            await self._anonymous.get(MARKER, timeout_s=timeout_s)
        except AuthenticationFailed:
            self.requires_login = True
        else:
            self.requires_login = False

    async def _probe_space(self, timeout_s: float) -> None:
        try:
            await self._client.txn(SPACE_PROBE, timeout_s=timeout_s)
        except ClientError as error:
            if error.message == NO_SPACE.message:
                self._set_full(True)
        else:
            self._set_full(False)

    def _set_full(self, is_full: bool) -> None:
        if is_full and not self.is_full:
            logger.error("%s", NO_SPACE_HELP)
        elif self.is_full and not is_full:
            logger.info("etcd accepts writes again")
        self.is_full = is_full

    async def _list_members(self, timeout_s: float) -> None:
        with suppress(ClientError):
            self._members = (await self._client.member_list(linearizable=False, timeout_s=timeout_s)).members

    def member_urls(self) -> Iterator[str]:
        """Yield the TCP addresses that the members advertise."""
        for member in self._members:
            for url in (*member.peer_urls, *member.client_urls):
                with suppress(ValueError):  # such as a Unix socket
                    yield f"http://{address_of(url, may_be_https=True)}"

    async def observe(self) -> Cluster:
        """Return the current view (`coordinator.cluster.Observer`). Raises NotFound if access is denied."""
        refusals = [error for error in self._errors.values() if isinstance(error, RequestRefused)]
        if refusals and not self.statuses:
            raise NotFound(f"etcd denies this process access to its members' status: {refusals[0].message}")
        statuses = {status.header.member_id: status for status in self.statuses.values()}
        term = max((status.raft_term for status in statuses.values()), default=0)
        leader = max((status.leader for status in statuses.values() if status.raft_term == term), default=0)
        members = [self._describe(member, leader, statuses) for member in self._members]
        return Cluster(
            node=self._name,
            leader=next((member.name for member in members if member.role == "leader"), None),
            term=term,
            commit_index=max((status.raft_index for status in statuses.values()), default=0),
            members=sorted(members, key=lambda member: member.name),
            store="etcd",
        )

    def _describe(self, member: client.Member, leader: int, statuses: Mapping[int, MemberStatus]) -> Member:
        status = statuses.get(member.member_id)
        errors = [
            f"{endpoint}: {error.message}"
            for endpoint, error in self._errors.items()
            if self._member_by_endpoint.get(endpoint) == member.member_id
            or {endpoint, f"http://{endpoint}"}.intersection(member.client_urls)
        ]
        return Member(
            name=member.name or f"{member.member_id:x}",
            role="leader" if member.member_id == leader else "learner" if member.is_learner else "voter",
            is_reachable=status is not None if status or errors else None,
            problems=status.errors if status else errors,
        )


def registry_client(client: Client) -> Client:
    """Return a new client for `addresses_of`. etcd cannot limit a range in bytes, so the client does."""
    return client.elsewhere(client.endpoints, response_bytes_max=REGISTRATIONS_BYTES_MAX)


async def addresses_of(client: Client, name: str) -> list[str]:
    """Return a service's instance addresses, from one etcd member's local state. Raises OSError."""
    start, end, read = layout_of(name)
    try:
        kvs = await client.range(start, end, limit=INSTANCES_MAX, serializable=True)
    except ClientError as error:
        raise OSError(str(error)) from error
    return read((kv.key, kv.value) for kv in kvs)
