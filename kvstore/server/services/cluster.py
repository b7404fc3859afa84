"""etcdserverpb.Cluster and quorumlogpb.Cluster: listing members and changing the membership.

The member that receives a request proposes the change, and the leader rejects it if it is not possible. The
leader treats URLs as opaque bytes, so they are validated here first.
"""

import asyncio
import hashlib
import logging
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Final
from urllib.parse import unquote

from kvstore.errors import (
    MEMBER_BAD_URLS,
    MEMBER_NOT_FOUND,
    MEMBER_NOT_LEARNER,
    NOT_ENOUGH_STARTED,
    PEER_URLS_EXIST,
    TIMEOUT,
    ApiError,
    Code,
    Fault,
)
from kvstore.pb.cluster_pb2 import MemberReplaceRequest, MemberReplaceResponse
from kvstore.pb.rpc_pb2 import (
    Member,
    MemberAddRequest,
    MemberAddResponse,
    MemberListRequest,
    MemberListResponse,
    MemberPromoteRequest,
    MemberPromoteResponse,
    MemberRemoveRequest,
    MemberRemoveResponse,
    MemberUpdateRequest,
    MemberUpdateResponse,
)
from kvstore.server.requests.ack_metadata import refuse_ack_options
from kvstore.server.requests.calls import Call, Method
from kvstore.server.requests.context import ApiContext
from raft import ChangeRefusal, ChangeRefused, RaftError, bootstrap
from raft.internal import address_of, check_peer_urls

logger = logging.getLogger(__name__)

TIMEOUT_S_MIN: Final = 0.05
"""The minimum timeout of a change, in case the preceding steps used nearly all the time."""

SECOND_VOTER_WAIT_S: Final = 0.5
"""How long adding a second voter waits for the commit before responding without it."""

NAME_KEY: Final = "quorumlog-member-name"
"""The metadata key for a percent-encoded member name, which etcd's requests have no field for. When adding,
it names the new member. In MemberList, the member with that name is listed by name even if it has never run.
In MemberRemove, it names an evicted member."""

LEADER_CANNOT_RETIRE: Final = Fault(
    Code.FAILED_PRECONDITION,
    "etcdserver: the member was evicted, and the leader's release cannot retire it. Nothing was changed: "
    "retry once the leader is upgraded",
)

type _Change = Callable[[float], Awaitable[None]]
"""A function that proposes a change, given a timeout in seconds."""


class ClusterService:
    def __init__(self, context: ApiContext) -> None:
        self._context = context
        self._change_lock = asyncio.Lock()
        self._pending_additions: set[asyncio.Task[None]] = set()
        """Additions of a second voter, which may continue after the response is sent."""

    def methods(self) -> list[Method]:
        path = "/etcdserverpb.Cluster/"
        return [
            Method(path + "MemberList", MemberListRequest, self.member_list),
            Method(path + "MemberAdd", MemberAddRequest, self.member_add),
            Method(path + "MemberRemove", MemberRemoveRequest, self.member_remove),
            Method(path + "MemberUpdate", MemberUpdateRequest, self.member_update),
            Method(path + "MemberPromote", MemberPromoteRequest, self.member_promote),
            Method("/quorumlogpb.Cluster/MemberReplace", MemberReplaceRequest, self.member_replace),
        ]

    # Methods. As in etcd, the responses carry no revision.

    async def member_list(self, request: MemberListRequest, call: Call) -> MemberListResponse:
        """List members by id. As in etcd, a member that has never run has no name and no client URLs."""
        context = self._context
        context.admit(call)
        if request.linearizable:
            await context.read_barrier(call)
        members = self._member_messages()
        if name := _requested_name(call):
            for member in members:
                if not member.name and bootstrap.has_name(member.ID, name, context.initial_names):
                    member.name = name
        return context.with_header(MemberListResponse(members=members))

    async def member_add(self, request: MemberAddRequest, call: Call) -> MemberAddResponse:
        """Add a member to be started afterwards. The response has its id; see new_member_id."""
        context = self._context
        context.admit(call)
        urls = self._normalize_urls(request.peerURLs)
        new_id = self._new_id(urls, call)
        is_learner = request.isLearner

        def check() -> None:
            nonlocal new_id
            self._check_unused(urls)
            new_id = self._new_id(urls, call)

        async def change(timeout_s: float) -> None:
            await context.replica.add_member(
                new_id,
                urls,
                is_learner=is_learner,
                is_strict=context.settings.strict_reconfig_check,
                timeout_s=timeout_s,
            )

        voters = self._voters()
        if not is_learner and voters == {context.replica.node_id}:
            await self._add_second_voter(call, check, change)
        else:
            await self._apply_change(call, check, change, voters={*voters, *([] if is_learner else [new_id])})
        member = Member(ID=new_id, peerURLs=self._client_facing_urls(urls), isLearner=is_learner)
        return context.with_header(
            MemberAddResponse(member=member, members=self._member_messages(added=member))
        )

    async def member_remove(self, request: MemberRemoveRequest, call: Call) -> MemberRemoveResponse:
        """Remove a member permanently, even if the leader already evicted it. Its process exits once it
        learns of the removal."""
        context = self._context
        context.admit(call)

        async def change(timeout_s: float) -> None:
            if request.ID in context.replica.members:
                await context.replica.remove_member(
                    request.ID, is_strict=context.settings.strict_reconfig_check, timeout_s=timeout_s
                )
            else:
                await self._retire(request.ID, _requested_name(call), timeout_s)

        await self._apply_change(call, lambda: None, change, voters=self._voters() - {request.ID})
        return context.with_header(MemberRemoveResponse(members=self._member_messages(without=request.ID)))

    async def member_update(self, request: MemberUpdateRequest, call: Call) -> MemberUpdateResponse:
        """Update a member's peer URLs. The member itself must be reconfigured to listen on them."""
        context = self._context
        context.admit(call)
        urls = self._normalize_urls(request.peerURLs)

        def check() -> None:
            self._check_known(request.ID)
            self._check_unused(urls, except_for=request.ID)

        async def change(timeout_s: float) -> None:
            await context.replica.update_member(request.ID, urls, timeout_s=timeout_s)

        await self._apply_change(call, check, change)
        return context.with_header(MemberUpdateResponse(members=self._member_messages()))

    async def member_promote(self, request: MemberPromoteRequest, call: Call) -> MemberPromoteResponse:
        context = self._context
        context.admit(call)

        def check() -> None:
            self._check_known(request.ID)
            if not context.replica.members[request.ID].is_learner:
                raise MEMBER_NOT_LEARNER.error()

        async def change(timeout_s: float) -> None:
            await context.replica.promote_member(
                request.ID, is_strict=context.settings.strict_reconfig_check, timeout_s=timeout_s
            )

        await self._apply_change(call, check, change, voters=self._voters() | {request.ID})
        return context.with_header(MemberPromoteResponse(members=self._member_messages()))

    async def member_replace(self, request: MemberReplaceRequest, call: Call) -> MemberReplaceResponse:
        """Replace a member in a single change. The new member is started afterwards."""
        context = self._context
        context.admit(call)
        urls = self._normalize_urls(request.peerURLs)
        new_id = self._new_id(urls, call)

        def check() -> None:
            nonlocal new_id
            self._check_known(request.ID)
            self._check_unused(urls, except_for=request.ID)
            new_id = self._new_id(urls, call)

        async def change(timeout_s: float) -> None:
            await context.replica.replace_member(
                request.ID,
                new_id,
                urls,
                is_strict=context.settings.strict_reconfig_check,
                timeout_s=timeout_s,
            )

        voters_before = self._voters()
        voters = voters_before - {request.ID} | {new_id} if request.ID in voters_before else voters_before
        await self._apply_change(call, check, change, voters=voters)
        new = Member(
            ID=new_id, peerURLs=self._client_facing_urls(urls), isLearner=request.ID not in voters_before
        )
        members = self._member_messages(added=new, without=request.ID)
        return context.with_header(MemberReplaceResponse(member=new, members=members))

    # Changes

    async def _apply_change(
        self,
        call: Call,
        check: Callable[[], None],
        change: _Change,
        *,
        voters: Iterable[int] = (),
    ) -> None:
        """Apply `change` if `check` accepts it in the latest configuration. `voters` is the resulting set of
        voters. Raises ApiError.

        This member applies changes one at a time, so that the check stays valid. It cannot see concurrent
        changes on other members, but two additions with the same name and URLs produce the same id.
        """
        refuse_ack_options(call)
        context = self._context
        loop = asyncio.get_running_loop()
        deadline = loop.time() + context.timeout_s(call)
        try:
            async with asyncio.timeout_at(deadline):
                await self._change_lock.acquire()
        except TimeoutError:
            raise TIMEOUT.error() from None
        try:
            await context.read_barrier(call)
            check()
            await change(max(deadline - loop.time(), TIMEOUT_S_MIN))
        except ChangeRefused as error:
            if error.refusal is not ChangeRefusal.NOTHING_TO_DO:
                raise self._refusal_error(error, voters) from error
        except RaftError as error:
            raise context.api_error(error) from error
        finally:
            self._change_lock.release()

    async def _retire(self, member_id: int, name: str, timeout_s: float) -> None:
        """Prevent an evicted member from rejoining. It is identified by its id, or else by its name."""
        replica, published = self._context.replica, self._context.store.published_members()
        names = {**self._context.initial_names, **{i: record.name for i, record in published.items()}}
        if member_id in replica.removed_members:
            name = names.get(member_id, "")
        former = [i for i in replica.removed_members if name and bootstrap.has_name(i, name, names)]
        # If the machine has rejoined under a new id, reporting success would be misleading.
        if not former or any(bootstrap.has_name(i, name, names) for i in replica.members):
            raise MEMBER_NOT_FOUND.error()
        try:
            await replica.retire_member(former[-1], name, timeout_s=timeout_s)
        except ChangeRefused as error:
            if error.refusal is ChangeRefusal.NOTHING_TO_DO:
                raise LEADER_CANNOT_RETIRE.error() from error
            raise

    async def _add_second_voter(self, call: Call, check: Callable[[], None], change: _Change) -> None:
        """Add a voter to a cluster whose only voter is this member.

        The change takes effect as soon as it is in the log, so it cannot be committed until the new voter
        runs. But that voter cannot be started without its id, which is in the response. Once the change is in
        the only voter's log it cannot be undone, so it is safe to respond. Responding before the change is
        proposed would not be safe: there may be no leader yet, or another voter may be added first, in which
        case this becomes an ordinary addition.
        """
        is_proposed = asyncio.Event()

        async def signalled_change(timeout_s: float) -> None:
            if self._voters() == {self._context.replica.node_id}:
                is_proposed.set()
            await change(timeout_s)

        task = asyncio.ensure_future(self._apply_change(call, check, signalled_change))
        self._pending_additions.add(task)
        task.add_done_callback(self._second_voter_added)
        task.add_done_callback(lambda _: is_proposed.set())
        await is_proposed.wait()
        await asyncio.wait([task], timeout=SECOND_VOTER_WAIT_S)
        if task.done():
            await task

    def _second_voter_added(self, task: asyncio.Task[None]) -> None:
        self._pending_additions.discard(task)
        if not task.cancelled() and task.exception() is not None:
            logger.info("the addition of a second voter was not confirmed: %s", task.exception())

    def _refusal_error(self, error: ChangeRefused, voters: Iterable[int]) -> ApiError:
        """Return the error for a rejected change. etcd distinguishes two kinds of missing majority: members
        that were added and never started, and members that are down."""
        if error.refusal is ChangeRefusal.QUORUM_AT_RISK:
            voters = set(voters)
            if sum(map(self._is_started, voters)) < len(voters) // 2 + 1:
                return NOT_ENOUGH_STARTED.error()
        if error.refusal is ChangeRefusal.ID_USED:  # never for an addition, whose id is generated here
            return MEMBER_NOT_FOUND.error()
        return self._context.api_error(error)

    def _is_started(self, member_id: int) -> bool:
        member = self._context.replica.members.get(member_id)
        if member is None:
            return False
        return member.incarnation != 0 or member_id in self._context.store.published_members()

    def _normalize_urls(self, urls: Sequence[str]) -> tuple[str, ...]:
        """Return peer URLs in the form http://host:port, sorted for comparison between members.

        Raises ApiError. etcd accepts no path; here one slash may follow the port.
        """
        may_be_https = self._context.settings.has_peer_tls
        try:
            addresses = {address_of(url.strip(), may_be_https=may_be_https) for url in urls}
            return check_peer_urls(sorted(f"http://{address}" for address in addresses))
        except ValueError:
            raise MEMBER_BAD_URLS.error() from None

    def _client_facing_urls(self, urls: Iterable[str]) -> Iterable[str]:
        return map(shown_with_tls, urls) if self._context.settings.has_peer_tls else urls

    def _voters(self) -> set[int]:
        return {i for i, member in self._context.replica.members.items() if not member.is_learner}

    def _check_known(self, member_id: int) -> None:
        if member_id not in self._context.replica.members:
            raise MEMBER_NOT_FOUND.error()

    def _check_unused(self, urls: Sequence[str], *, except_for: int = 0) -> None:
        members = self._context.replica.members
        if any(not set(urls).isdisjoint(m.peer_urls) for i, m in members.items() if i != except_for):
            raise PEER_URLS_EXIST.error()

    def _new_id(self, urls: Sequence[str], call: Call) -> int:
        replica = self._context.replica
        new_id = new_member_id(urls, replica.cluster_id, sorted(replica.members), replica.removed_members)
        return bootstrap.id_with_name(new_id, name) if (name := _requested_name(call)) else new_id

    def _member_messages(self, *, added: Member | None = None, without: int = 0) -> list[Member]:
        """Return the members in the configuration, sorted by id. Published attributes outlive a member, so
        they do not determine the list. `added` is included and `without` is excluded, even if this member
        has not applied the change yet."""
        published = self._context.store.published_members()
        listed = []
        for member_id, info in self._context.replica.members.items():
            member = Member(
                ID=member_id, peerURLs=self._client_facing_urls(info.peer_urls), isLearner=info.is_learner
            )
            if member_id in published:
                member.name = published[member_id].name
                member.clientURLs.extend(published[member_id].client_urls)
            listed.append(member)
        listed = [member for member in listed if member.ID != without]
        if added is not None and all(member.ID != added.ID for member in listed):
            listed.append(added)
        return sorted(listed, key=lambda member: member.ID)


def _requested_name(call: Call) -> str:
    return unquote(call.metadata(NAME_KEY) or "")


def new_member_id(
    peer_urls: Sequence[str], cluster_id: int, members: Sequence[int], removed: Sequence[int]
) -> int:
    """Return an id that was never used. As in etcd, it is the first 8 bytes of a SHA-1, but the hash covers
    the current and past members instead of the time.

    An addition may be retried while the first attempt can still be committed. The retry then has the same id
    and is rejected. With a different id, it would add a second member with the same URLs.
    """
    text = repr((list(peer_urls), cluster_id, list(members), list(removed))).encode()
    return int.from_bytes(hashlib.sha1(text, usedforsecurity=False).digest()[:8]) or 1


def shown_with_tls(peer_url: str) -> str:
    """Return a peer URL with https. The configuration always stores http, since members ignore the scheme."""
    return peer_url.replace("http:", "https:", 1)
