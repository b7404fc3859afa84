"""Leases and locks of the client, with a real etcd and with our server."""

import asyncio
from contextlib import AsyncExitStack, aclosing, suppress
from pathlib import Path

import anyio
import pytest

from kvstore.client import (
    Client,
    LeaseLost,
    Lock,
    LockTimeout,
    OutcomeUnknown,
    RequestRefused,
    SyncClient,
    SyncLock,
    Unavailable,
)
from kvstore.client.lease import Lease, suspended_s
from kvstore.lock_leases import LOCK_LEASES
from kvstore.pb import rpc_pb2
from tests.support.coordinator.world import virtually
from tests.support.endpoints import ScriptedServer, never
from tests.support.relay import Relay

TIME_LIMITS_S = [0.01 * 2**power for power in range(12)]
"""A lock blames its holder only if the server has answered within the limit. A busy machine needs longer."""


async def give_up_waiting(client: Client, key: str) -> LockTimeout:
    for timeout_s in TIME_LIMITS_S:
        with pytest.raises(Unavailable) as caught:
            async with client.lock(key, timeout_s=timeout_s):
                raise AssertionError("two have the lock")
        if isinstance(caught.value, LockTimeout):
            return caught.value
    raise caught.value


def test_a_lease_by_hand(endpoint: str, key: str) -> None:
    with SyncClient(endpoint) as client:
        lease_id = client.lease_grant(60)
        client.put(key, "v", lease=lease_id)
        assert lease_id in client.lease_list() and client.lease_keep_alive(lease_id) == 60
        status = client.lease_status(lease_id, keys=True)
        assert status and (status.ttl_s, status.keys) == (60, (key.encode(),)) and 0 < status.left_s < 60
        client.lease_revoke(lease_id)
        assert client.get(key) is None
        assert client.lease_status(lease_id) is None and client.lease_keep_alive(lease_id) == 0
        with pytest.raises(RequestRefused, match="requested lease not found"):
            client.lease_revoke(lease_id)


async def test_keys_live_as_long_as_the_code_inside(endpoint: str, key: str) -> None:
    async with Client(endpoint) as client:
        async with client.lease(60) as lease:
            await client.put(key, "v", lease=lease.id)
        assert await client.get(key) is None


async def test_the_code_inside_ends_when_the_lease_is_lost(endpoint: str) -> None:
    async with Client(endpoint) as client:
        with pytest.raises(LeaseLost):
            async with client.lease(1) as lease:  # the servers make it 2
                await client.lease_revoke(lease.id)
                await asyncio.Event().wait()


async def test_a_lease_that_ends_while_it_is_given_up_cancels_nobody(endpoint: str) -> None:
    async with Client(endpoint) as client:
        async with client.lease(60) as lease:
            lease._renewal_task.cancel()

            async def end_slowly() -> None:
                try:
                    await asyncio.Event().wait()
                finally:
                    with suppress(RuntimeError):  # nobody watches its time any more
                        lease._expiry.reschedule(0)
                    await asyncio.sleep(0.01)

            lease._renewal_task = asyncio.create_task(end_slowly())
            await asyncio.sleep(0)
        assert await client.lease_status(lease.id) is None


@pytest.mark.slow
async def test_a_lease_is_renewed_and_is_lost_without_a_server(endpoint: str, key: str) -> None:
    async with Relay(int(endpoint.rpartition(":")[2])) as relay, Client(f"127.0.0.1:{relay.port}") as client:
        for ttl_s in (2, 8, 32):  # a busy machine may miss a renewal of the shorter ones
            has_outlived_its_ttl = False
            with pytest.raises(LeaseLost):
                async with client.lease(ttl_s):
                    await asyncio.sleep(ttl_s + 1)
                    has_outlived_its_ttl = True
                    relay.close()
                    relay.abort()
                    await asyncio.Event().wait()
            if has_outlived_its_ttl:
                return
        pytest.fail("no lease was renewed")


@virtually
async def test_an_answer_that_comes_after_the_time_to_live_renews_nothing() -> None:
    """The process was paused while it came. Others may have the lock already."""
    loop = asyncio.get_running_loop()

    class Calls:
        has_password = False

        async def write(self, method: object, request: object) -> object:
            return rpc_pb2.LeaseGrantResponse(ID=1, TTL=9), {}

        async def read(self, *arguments: object, silence_s: float) -> object:
            loop._virtual.now_s += 7  # it was sent after 3 s
            return rpc_pb2.LeaseKeepAliveResponse(ID=1, TTL=9)

    with pytest.raises(LeaseLost):
        async with Lease(Calls(), 9):
            await asyncio.sleep(11)  # less than 9 s after it was sent


@virtually
async def test_a_lease_is_lost_while_the_machine_sleeps(monkeypatch: pytest.MonkeyPatch) -> None:
    """The clock of the event loop stands still then."""

    class Calls:
        has_password = False

        async def write(self, method: object, request: object) -> object:
            return rpc_pb2.LeaseGrantResponse(ID=1, TTL=9), {}

        async def read(self, *arguments: object, silence_s: float) -> object:
            return rpc_pb2.LeaseKeepAliveResponse(ID=1, TTL=9)

    with pytest.raises(LeaseLost):
        async with Lease(Calls(), 9) as lease:
            await asyncio.sleep(20)
            assert lease.is_held
            before_s = suspended_s()
            monkeypatch.setattr("kvstore.client.lease.suspended_s", lambda: before_s + 10)
            assert not lease.is_held
            await asyncio.sleep(4)  # until the next renewal


async def test_the_lease_of_a_lock_says_what_it_is(endpoint: str, key: str) -> None:
    async with Client(endpoint) as client:
        async with client.lock(key) as lock:
            assert lock.lease_id in LOCK_LEASES
        async with client.lease(60) as lease:
            assert lease.id not in LOCK_LEASES, "its keys may outlive an outage"


@pytest.mark.sampled(cases=1)
async def test_a_lock_has_one_holder_and_a_rising_token(endpoint: str, key: str) -> None:
    holders = 0
    tokens: list[int] = []

    async def hold(client: Client) -> None:
        nonlocal holders
        async with client.lock(key) as lock:
            holders += 1
            held = await client.get(lock.key)
            assert holders == 1 and held is not None and held.create_revision == lock.token
            tokens.append(lock.token)
            holders -= 1

    async with Client(endpoint) as one, Client(endpoint) as other:
        await asyncio.gather(*(hold(client) for client in (one, other) * 4))
        assert len(tokens) == 8 and tokens == sorted(set(tokens))
        assert not (await one.get_prefix(key)).kvs, "nothing is left"


async def test_an_election_tells_who_won(endpoint: str, key: str) -> None:
    won = []

    async def win(client: Client, value: str) -> None:
        async with client.elect(key, value) as elected:
            leader = await client.leader(key)
            assert leader is not None
            assert (leader.value, leader.create_revision) == (value.encode(), elected.token)
            won.append(leader)

    async with Client(endpoint) as client, aclosing(client.watch_leader(key)) as leaders:
        assert await client.leader(key) is None
        first = asyncio.create_task(anext(leaders))
        await asyncio.gather(*(win(client, value) for value in "abc"))
        assert await client.leader(key) is None
        assert [await first, await anext(leaders), await anext(leaders)] == won


@pytest.mark.parametrize("ttl_s", [None, 60])
async def test_a_plain_key_is_no_leader(endpoint: str, key: str, ttl_s: int | None) -> None:
    async with WatchingClient(endpoint) as client, aclosing(client.watch_leader(key)) as leaders:
        await client.put(key + "/config", "plain", ttl_s=ttl_s)
        assert await client.leader(key) is None
        first = asyncio.create_task(anext(leaders))
        waiting = asyncio.create_task(client.waits.wait())
        await asyncio.wait([first, waiting], return_when=asyncio.FIRST_COMPLETED)
        await client.delete(key + "/config")
        async with client.elect(key, "me"):
            assert (await first).value == b"me"


@pytest.fixture
def frequent_renewals(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Lease, "_renewal_delay_s", lambda _: 0.01)


@pytest.mark.usefixtures("frequent_renewals")
async def test_a_holder_learns_that_its_key_was_deleted(endpoint: str, key: str) -> None:
    async with Client(endpoint) as client, asyncio.timeout(30):
        with pytest.raises(LeaseLost, match="the lock's key was deleted"):
            async with client.elect(key, "me", ttl_s=3600) as elected:
                await client.delete(elected.key)
                await asyncio.Event().wait()


@pytest.mark.usefixtures("frequent_renewals")
def test_a_blocking_holder_learns_that_its_key_was_deleted(endpoint: str, key: str) -> None:
    with SyncClient(endpoint) as client, pytest.raises(LeaseLost), client.lock(key, ttl_s=3600) as lock:
        client.delete(lock.key)
        lock.sleep(30)


@pytest.mark.usefixtures("frequent_renewals")
async def test_a_lock_that_is_taken_again_may_wait_through_renewals(endpoint: str, key: str) -> None:
    async with WatchingClient(endpoint) as client:
        again = client.lock(key, ttl_s=3600)

        async def hold() -> None:
            async with again:
                pass

        await hold()
        async with client.lock(key):
            holding = asyncio.create_task(hold())
            await client.waits.wait()
            await asyncio.wait([holding], timeout=0.1)
        await holding


@pytest.mark.parametrize("hangs", [False, True])
@virtually
async def test_a_check_that_fails_is_no_loss(hangs: bool) -> None:
    class Calls:
        has_password = False

        async def write(self, *arguments: object) -> object:
            return rpc_pb2.LeaseGrantResponse(ID=1, TTL=9), {}

        async def read(self, *arguments: object, silence_s: float) -> object:
            return rpc_pb2.LeaseKeepAliveResponse(ID=1, TTL=9)

    async def fail() -> None:
        await asyncio.sleep(40 if hangs else 0)
        raise Unavailable("no answer", code="UNAVAILABLE")

    async with Lease(Calls(), 9) as lease:
        lease.verify, lease.verifies_each_renewal = fail, True
        await asyncio.sleep(100)
        assert lease.is_held


@pytest.mark.parametrize("block", ["lock", "lease", "registration"])
def test_a_block_that_anyio_cancels_lets_go_before_the_loop_ends(endpoint: str, key: str, block: str) -> None:
    async def hold() -> bytes:
        with anyio.CancelScope() as scope:
            async with Client(endpoint) as client, AsyncExitStack() as stack:
                enter = stack.enter_async_context
                if block == "lock":
                    held = (await enter(client.lock(key, ttl_s=3600))).key
                elif block == "lease":
                    await client.put(held := key.encode(), lease=(await enter(client.lease(3600))).id)
                else:
                    held = (await enter(client.service_register("left", "a:1", ttl_s=3600))).instance.key
                scope.cancel()
                await asyncio.Event().wait()
        return held

    held = asyncio.run(hold())
    with SyncClient(endpoint) as client:
        assert client.get(held) is None


async def test_a_lock_is_released_however_often_it_is_cancelled(endpoint: str, key: str) -> None:
    is_held = asyncio.Event()

    async def hold() -> None:
        async with Client(endpoint) as client, client.lock(key, ttl_s=3600):
            is_held.set()
            await asyncio.Event().wait()

    holding = asyncio.create_task(hold())
    await is_held.wait()
    while holding.cancel():  # noqa: ASYNC110  # in each iteration of the event loop
        await asyncio.sleep(0)
    async with Client(endpoint) as client:
        assert holding.cancelled() and await client.leader(key) is None


def lose(lock: Lock) -> None:
    """Let the client of a lock believe that no server has renewed it in time."""
    lock._lease._expiry.reschedule(0)


async def test_nobody_waits_for_the_key_of_a_lost_lock(endpoint: str, key: str) -> None:
    async with Client(endpoint) as client:
        with pytest.raises(LeaseLost):
            async with client.lock(key, ttl_s=3600) as lost:
                lose(lost)
                assert not lost.is_held
                await asyncio.Event().wait()
        async with client.lock(key, timeout_s=30) as lock:
            assert lock.is_held and lock.token > lost.token
        assert not lock.is_held


async def test_a_restarted_process_does_not_wait_for_its_own_lock(
    endpoint: str, key: str, tmp_path: Path
) -> None:
    file = tmp_path / "lease"
    async with Client(endpoint) as client:
        lease_id = await client.lease_grant(60)  # of a process that was killed
        await client.put(f"{key}/{lease_id:x}", "", lease=lease_id)
        await give_up_waiting(client, key)
        file.write_text(f"{lease_id:x}")
        for _ in range(2):  # the second time, that lease has ended by itself
            async with client.lock(key, timeout_s=20, lease_file=file) as lock:
                assert file.read_text() == f"{lock.lease_id:x}"
                with pytest.raises(RequestRefused, match=r"lease is already in use"):
                    async with client.lock(key, lease_file=file):
                        pass


def test_the_next_process_waits_if_the_work_may_go_on(endpoint: str, key: str, tmp_path: Path) -> None:
    file = tmp_path / "lease"
    with SyncClient(endpoint) as client:
        with pytest.raises(LeaseLost), client.lock(key, lease_file=file):
            assert file.read_text()
            client.close()  # the code inside does not notice
        assert not file.read_text()
    file.write_text("my notes")
    with (
        SyncClient(endpoint) as client,
        pytest.raises(ValueError, match="does not contain a lease"),
        client.lock(key, lease_file=file),
    ):
        pass
    assert file.read_text() == "my notes"


async def test_a_lost_lease_is_revoked_when_a_server_answers_again(endpoint: str, key: str) -> None:
    async with (
        Client(endpoint) as other,
        Relay(int(endpoint.rpartition(":")[2])) as relay,
        Client(f"127.0.0.1:{relay.port}") as client,
    ):
        with pytest.raises(LeaseLost):
            async with client.lock(key, ttl_s=3600) as lost:
                relay.close()
                relay.abort()
                lose(lost)
                await asyncio.Event().wait()
        assert await other.get(lost.key)
        await relay.listen()
        async with other.lock(key, timeout_s=30):
            assert await other.get(lost.key) is None


async def test_waiting_for_a_lock_has_a_time_limit(endpoint: str, key: str) -> None:
    async with Client(endpoint) as client, client.lock(key):
        assert f"{key} is held by another client" in str(await give_up_waiting(client, key))
        assert len(await client.get_prefix(key)) == 1, "who has given up waits no more"


async def test_a_lock_does_not_wait_for_ever_for_a_key_of_somebody_else(endpoint: str, key: str) -> None:
    async with Client(endpoint) as client:
        await client.put(key + "/progress", "half")
        with pytest.raises(RequestRefused, match=r"would wait forever for the key .*/progress"):
            async with client.lock(key):
                raise AssertionError("etcd's clients would not respect this lock")
        assert len(await client.get_prefix(key)) == 1


class WatchingClient(Client):
    """Tells when it begins to wait for a change."""

    def __init__(self, endpoint: str) -> None:
        super().__init__(endpoint)
        self.waits = asyncio.Event()

    def watch(self, *args, **arguments):
        self.waits.set()
        return super().watch(*args, **arguments)

    def _watch_copy(self, *args):
        self.waits.set()
        return super()._watch_copy(*args)


@pytest.mark.parametrize("is_left_behind", [False, True])
async def test_the_holder_of_a_lock_may_put_a_key_below_it(
    endpoint: str, key: str, is_left_behind: bool
) -> None:
    async with Client(endpoint) as client, WatchingClient(endpoint) as other:
        async with client.lock(key):
            await client.put(key + "/progress", "half")
            taking = asyncio.create_task(other.lock(key).__aenter__())
            waiting = asyncio.create_task(other.waits.wait())
            await asyncio.wait([taking, waiting], return_when=asyncio.FIRST_COMPLETED)
            assert not taking.done()
            if not is_left_behind:
                await client.delete(key + "/progress")
        if is_left_behind:
            with pytest.raises(RequestRefused, match="would wait forever"):
                await taking
        else:
            await (await taking).__aexit__(None, None, None)


@pytest.mark.parametrize("loses_lease", [False, True])
async def test_a_waiter_whose_key_is_gone_gets_no_lock(endpoint: str, key: str, loses_lease: bool) -> None:
    async with WatchingClient(endpoint) as client:
        waiter = client.lock(key, ttl_s=3600)
        async with client.lock(key):
            taking = asyncio.create_task(waiter.__aenter__())
            await client.waits.wait()
            await (client.lease_revoke(waiter.lease_id) if loses_lease else client.delete(waiter.key))
        with pytest.raises(LeaseLost):
            await taking


async def test_a_waiter_keeps_waiting_if_the_one_before_it_gives_up(endpoint: str, key: str) -> None:
    async with WatchingClient(endpoint) as client:
        async with client.lock(key):
            waiters = []
            for _ in range(2):
                waiters.append(asyncio.create_task(client.lock(key).__aenter__()))
                await client.waits.wait()
                client.waits.clear()
            first, second = waiters
            first.cancel()
            waits_again = asyncio.create_task(client.waits.wait())
            await asyncio.wait([second, waits_again], return_when=asyncio.FIRST_COMPLETED)
            assert not second.done()
        await (await second).__aexit__(None, None, None)


async def test_a_lock_is_not_said_to_be_taken_if_nobody_knows(endpoint: str, key: str) -> None:
    async with Relay(int(endpoint.rpartition(":")[2])) as relay, Client(f"127.0.0.1:{relay.port}") as client:
        lock = client.lock(key, timeout_s=0.3)

        async def enqueue() -> None:
            await asyncio.Event().wait()  # no server answers

        lock._enqueue = enqueue
        with pytest.raises(Unavailable, match="no answer within") as caught:
            await lock.__aenter__()
        assert not isinstance(caught.value, LockTimeout)


async def test_a_lock_says_that_no_server_answers_in_time(key: str) -> None:
    async with ScriptedServer(never) as server, Client(server.endpoint) as client:
        with pytest.raises(Unavailable, match=r"no answer within 0\.05 s, perhaps no majority"):
            async with client.lock(key, timeout_s=0.05):
                pass


async def test_of_those_that_do_not_wait_one_gets_the_lock(endpoint: str, key: str) -> None:
    async with Client(endpoint) as client, AsyncExitStack() as stack:
        locks = [client.lock(key, timeout_s=0) for _ in range(5)]
        async with asyncio.timeout(20):
            found = await asyncio.gather(*map(stack.enter_async_context, locks), return_exceptions=True)
        (holder,) = (each for each in found if not isinstance(each, LockTimeout))
        assert isinstance(holder, Lock) and holder.is_held
        assert [(kv.key, kv.create_revision) for kv in await client.get_prefix(key)] == [
            (holder.key, holder.token)
        ]
        assert {lock.lease_id for lock in locks} & set(await client.lease_list()) == {holder.lease_id}


def test_a_failed_try_never_joins_the_queue(endpoint: str, key: str) -> None:
    with SyncClient(endpoint) as client:
        with client.lock(key) as first, pytest.raises(LockTimeout, match=r"is held by another client$"):
            client.lock(key, timeout_s=0).__enter__()
        with client.elect(key, "me", timeout_s=0) as second:
            events = client.watch_prefix(key, start_revision=first.token)
            assert [next(events).kv.key for _ in range(3)] == [first.key, first.key, second.key]


async def test_a_try_does_not_take_a_fault_for_a_holder(endpoint: str, key: str) -> None:
    async with Client(endpoint) as client:
        await client.put(key + "/permanent")
        with pytest.raises(RequestRefused, match="which has no lease"):
            await client.lock(key, timeout_s=0).__aenter__()
    async with ScriptedServer(never) as server, Client(server.endpoint, timeout_s=0.05) as client:
        with pytest.raises((Unavailable, OutcomeUnknown)) as caught:
            await client.lock(key, timeout_s=0).__aenter__()
        assert caught.type is not LockTimeout


def test_locks_and_elections_without_asyncio(endpoint: str, key: str) -> None:
    with SyncClient(endpoint) as client:
        with client.lock(key) as lock:
            held = client.get(lock.key)
            assert lock.is_held and held and held.create_revision == lock.token
            lock.check()
            lock.sleep(0.001)
            for timeout_s in TIME_LIMITS_S:
                with pytest.raises(Unavailable) as caught, client.lock(key, timeout_s=timeout_s):
                    raise AssertionError("two have the lock")
                if caught.type is LockTimeout:
                    break
            assert caught.type is LockTimeout
        with client.elect(key, "me") as elected:
            leader = client.leader(key)
            assert leader and leader.value == b"me" and elected.token > lock.token
        assert client.leader(key) is None
        assert not lock.is_held
        with pytest.raises(ZeroDivisionError), client.lock(key):
            raise ZeroDivisionError
        assert client.leader(key) is None


def lose_in_its_thread(client: SyncClient, lock: SyncLock) -> None:
    client._thread()._loop.call_soon_threadsafe(lose, lock._lock)


def test_code_without_asyncio_notices_that_its_lock_is_lost(endpoint: str, key: str) -> None:
    with SyncClient(endpoint) as client:
        with pytest.raises(LeaseLost), client.lock(key) as lock:
            lose_in_its_thread(client, lock)
            with pytest.raises(LeaseLost):
                lock.sleep(60)
            assert not lock.is_held
            assert client.get(lock.key), "nobody else has it as long as the code inside goes on"
        with pytest.raises(ZeroDivisionError), client.lock(key) as lock:
            lose_in_its_thread(client, lock)
            raise ZeroDivisionError


def test_a_lock_can_be_taken_again_but_not_twice_at_a_time(endpoint: str, key: str) -> None:
    lock = SyncClient(endpoint).lock(key)  # which keeps its client open
    tokens = []
    for _ in range(2):
        with lock:
            tokens.append(lock.token)
            with pytest.raises(RuntimeError, match="already used"), lock:
                raise AssertionError("others could not tell the two apart")
            lock.check()
    assert tokens[0] < tokens[1]


@pytest.mark.parametrize("is_lost", [False, True])
def test_closing_a_client_frees_no_lock_at_once(endpoint: str, key: str, is_lost: bool) -> None:
    """The code inside may belong to another thread, and needs time to notice it."""
    client = SyncClient(endpoint)
    with SyncClient(endpoint) as other:
        with pytest.raises(LeaseLost), client.lock(key) as lock:
            if is_lost:
                lose_in_its_thread(client, lock)
                with pytest.raises(LeaseLost):
                    lock.sleep(60)
            client.close()
            assert not lock.is_held
            leader = other.leader(key)
            assert leader and leader.key == lock.key
        other.lease_revoke(leader.lease)


@pytest.mark.parametrize("has_expired", [False, True])
def test_a_grant_may_take_longer_than_the_time_to_live(has_expired: bool) -> None:
    class Calls:
        has_password, writes = False, 0

        async def write(self, *arguments: object) -> object:
            self.writes += 1
            await asyncio.sleep(4 if self.writes == 1 else 0)
            return rpc_pb2.LeaseGrantResponse(ID=self.writes, TTL=3), {}

        async def read(self, method: object, request, *arguments: object, **options: object) -> object:
            return rpc_pb2.LeaseKeepAliveResponse(TTL=0 if has_expired and request.ID == 1 else 3)

    @virtually
    async def hold() -> None:
        async with Lease(Calls(), 3) as lease:
            await asyncio.sleep(10)
            assert lease.is_held and lease.id == 1 + has_expired

    hold()
