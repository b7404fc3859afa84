"""Single cases that the combinations do not reach, on the same cluster."""

import asyncio
import re
from contextlib import aclosing
from itertools import pairwise
from unittest import mock

import pytest

from kvstore.client import AckSettings, AckWish, Client, ClientError, HistoryCompacted, LeaseLost, PolicyUnmet
from kvstore.client.connection import Method
from kvstore.commands import CommandKind
from kvstore.pb import lock_pb2, rpc_pb2
from ngrpc import ServerContext
from quorumlog_cli.doctor.policies import diagnose_acks
from quorumlog_server.member.backend import ClusterView
from quorumlog_server.monitoring.metrics import ack_metrics
from raft import AckPolicy
from tests.cluster_simulator.world.machine import peer_urls
from tests.sites.cluster import on_sites, run_sites
from tests.sites.features import LOCK, ROLE_ADD
from tests.sites.policies import DEGRADE, FAIL, POLICIES
from tests.support import ROOT
from tests.support.kvstore.auth import PASSWORD, user
from tests.support.kvstore.replicas import LocalCall

ALARM = Method("/etcdserverpb.Maintenance/Alarm", rpc_pb2.AlarmResponse, True)


def under(policy):
    """Run a test with a cluster that has this policy, and a client."""

    def decorate(case):
        async def work(sites):
            async with sites.client() as client:
                await case(sites, client)

        def test():
            run_sites(policy, work)

        return test

    return decorate


async def fail_over(sites):
    sites.kill(*sites.running)
    sites.force_new_cluster("n3")
    sites.start("n3")
    await sites.ready()


async def doctor(client, name):
    return [*diagnose_acks(await client.ack_status(f"{name}:2379"))]


def metrics(member):
    samples = (sample for metric in ack_metrics(member.context) for sample in metric.samples)
    return {" ".join([each.name, *each.labels.values()][:2]): each.value for each in samples}


@pytest.mark.slow
@under(FAIL)
async def test_every_display_names_a_missing_member_of_an_idle_cluster(sites, client):
    await asyncio.sleep(1)
    assert not await doctor(client, "n1") and metrics(sites.leader)["quorumlog_ack_policy_met"] == 1
    sites.is_cut = True
    await asyncio.sleep(2.2)
    for name in ("n1", "n2"):
        member = sites.running[name]
        [finding] = await doctor(client, name)
        assert finding.is_urgent and finding.what.startswith("ack policy unmet: n3 is down")
        assert any("ack policy unmet: n3" in line for line in (await client.status(f"{name}:2379")).errors)
        page = (await ClusterView(name, member.node, member.context, None).observe()).ack_policy
        assert (page.is_met, page.blocked_by) == (False, ["n3"])
        found = metrics(member)
        assert [found[f"quorumlog_ack_policy_{each}"] for each in ("met", "blocked n2", "blocked n3")] == [
            0,
            0,
            1,
        ]
    assert "quorumlog_ack_policy_met" not in metrics(sites.running["n3"]), "it knows no leader"


@pytest.mark.slow
@under(DEGRADE)
async def test_the_metrics_are_those_of_the_manual_and_the_alerts(sites, client):
    await client.put("met", "")
    sites.is_cut = True
    await client.put("degraded", "")
    found = metrics(sites.leader)
    for name in ("yes_tx_total", "no_tx_total", "no_times_total", "policy_state degraded", "clients"):
        assert found[f"quorumlog_ack_{name}"] == 1, name
    assert found["quorumlog_replica_lag_entries n3"] >= 2 and found["quorumlog_replica_lag_seconds n3"] > 2.9
    names = {re.sub("_(bucket|count|sum)$", "", name.split()[0]) for name in found}
    documented, alerted = (
        set(re.findall(r"quorumlog_(?:ack|replica)_\w+", (ROOT / path).read_text()))
        for path in ("docs/reference/observability.md", "deploy/alerts.yaml")
    )
    assert alerted < documented == names


@pytest.mark.slow
@under(FAIL)
async def test_a_suspended_policy_is_reported_until_an_operator_decides(sites, client):
    await client.put("order", "paid")
    await fail_over(sites)
    assert "No acknowledged write is missing" in (await doctor(client, "n3"))[0].what
    await fail_over(sites)
    await client.ack_set(AckSettings(wait_timeout_ms=100))  # this decides nothing
    [finding] = await doctor(client, "n3")
    assert finding.is_urgent and "`quorumlog ack set --require zone:2`" in finding.advice
    assert metrics(sites.leader)["quorumlog_ack_policy_suspended"] == 1
    await client.ack_set(AckSettings(replicas=0, rules=()))
    sites.kill("n3")
    sites.start("n3")
    await sites.ready()
    assert not await doctor(client, "n3")


@pytest.mark.slow
@under(FAIL)
async def test_history_is_readable_on_both_sides_of_each_gap(sites, client):
    revisions = []
    for value in ("0", "1"):
        revisions.append((await client.put("key", value)).header.revision)
        await fail_over(sites)
    revisions.append((await client.put("key", "2")).header.revision)
    for number, revision in enumerate(revisions):
        assert (await client.range("key", revision=revision)).kvs[0].value == b"%d" % number
        async with aclosing(client.watch("key", start_revision=revision - 1)) as events:
            assert (await anext(events)).revision == revision
    for before, after in pairwise(revisions):
        for start in (before, before + 1, before + 2, after - 2):
            with pytest.raises(HistoryCompacted) as caught:
                await anext(client.watch("other", start_revision=start))
            assert caught.value.compact_revision == after - 1
        with pytest.raises(ClientError, match="compacted"):
            await client.range("key", revision=before + 1)


@pytest.mark.slow
@under(FAIL)
async def test_a_lease_outlasts_renewals_that_the_survivor_lacks(sites, client):
    lease = await client.lease_grant(10)
    await asyncio.sleep(8)
    sites.is_cut = True
    assert await client.lease_keep_alive(lease) == 10
    await fail_over(sites)
    await asyncio.sleep(8)
    assert await client.lease_status(lease) is not None


@pytest.mark.slow
@under(FAIL)
async def test_a_lock_survives_a_quick_failover(sites, client):
    async with client.lock("job") as lock:
        await fail_over(sites)
        await asyncio.sleep(15)
        assert lock.is_held and (await client.get(lock.key)).create_revision == lock.token


@pytest.mark.slow
@under(DEGRADE)
async def test_a_lock_is_lost_if_the_survivor_has_only_its_lease(sites, client):
    async def cut_first(txn, put_key=client.txn):
        sites.is_cut = True
        return await put_key(txn)

    client.txn = cut_first
    with pytest.raises(LeaseLost):
        async with client.lock("job", ttl_s=20) as lock:
            await fail_over(sites)
            assert await client.lease_status(lock.lease_id) and not await client.get(lock.key)
            await asyncio.sleep(10)


@pytest.mark.slow
@under(POLICIES["hide-fail"])
async def test_a_key_is_removed_if_all_its_calls_have_failed(sites, client):
    request = lock_pb2.LockRequest(name=b"job", lease=await client.lease_grant(600))
    sites.is_cut = True
    await asyncio.gather(
        *(client._calls.write(LOCK, request, each) for each in (1, 5)), return_exceptions=True
    )
    assert (await client.get_prefix("job/")).kvs[0].version == 1
    sites.is_cut = False
    await asyncio.sleep(3)
    assert not (await client.get_prefix("job/")).kvs


@pytest.mark.slow
@under(FAIL)
async def test_an_alarm_is_in_force_although_it_misses_the_policy(sites, client):
    sites.is_cut = True
    with pytest.raises(PolicyUnmet):
        await client._calls.write(ALARM, rpc_pb2.AlarmRequest(action="ACTIVATE", alarm="NOSPACE"))
    assert sites.leader.store.alarms


@pytest.mark.slow
@under(AckPolicy())
async def test_a_write_waits_as_long_as_it_has_asked_for(sites, client):
    sites.is_cut = True
    asyncio.get_running_loop().call_later(12, setattr, sites, "is_cut", False)
    assert (await client.put("key", "", ack=AckWish(replicas=2, timeout_s=20))).ack.met == "yes"


@pytest.mark.slow
@under(FAIL)
async def test_a_member_that_has_never_started_blocks_no_feature(sites, client):
    await client.put("expiring", "", lease=await client.lease_grant(3))
    await fail_over(sites)  # the new cluster has leases, but has allowed no commands for them yet
    await client.member_add(peer_urls("n1"), is_learner=True)
    await client._calls.write(ROLE_ADD, rpc_pb2.AuthRoleAddRequest(name="first"))
    await asyncio.sleep(6)
    assert await client.get("expiring") is None and await client.lease_grant(5)


@pytest.mark.slow
@under(FAIL)
async def test_a_waiter_gets_no_lock_whose_release_the_second_site_lacks(sites, client):
    holder, waiter = await client.lease_grant(600), await client.lease_grant(600)
    for name in b"service", b"library":
        await client._calls.write(LOCK, lock_pb2.LockRequest(name=name, lease=holder))

    async def take():
        async with client.lock("library"):
            pass

    call = client._calls.write(LOCK, lock_pb2.LockRequest(name=b"service", lease=waiter))
    waits = [asyncio.create_task(each) for each in (call, take())]
    await asyncio.sleep(1)
    sites.is_cut = True
    with pytest.raises(PolicyUnmet):
        await client.lease_revoke(holder)
    await asyncio.sleep(8)
    assert not any(each.done() for each in waits)
    sites.is_cut = False
    await asyncio.gather(*waits)


@pytest.mark.slow
@under(DEGRADE)
async def test_a_lock_is_lost_if_a_failover_brings_its_previous_holder_back(sites, client):
    holder = await client.lease_grant(600)
    await client._calls.write(LOCK, lock_pb2.LockRequest(name=b"job", lease=holder))

    async def release():
        await asyncio.sleep(1)
        sites.is_cut = True
        await client.lease_revoke(holder)

    releasing = asyncio.create_task(release())
    with pytest.raises(LeaseLost):
        async with client.lock("job", ttl_s=20):
            await releasing
            await fail_over(sites)
            await asyncio.sleep(10)


@pytest.mark.slow
@under(AckPolicy())
async def test_a_waiter_obeys_a_policy_that_was_set_while_it_waited(sites, client):
    """A standby queues during a failover, and the policy is set again on the way back."""
    holder = await client.lease_grant(600)
    await client._calls.write(LOCK, lock_pb2.LockRequest(name=b"job", lease=holder))

    async def take():
        async with client.lock("job"):
            pass

    waiting = asyncio.create_task(take())
    await asyncio.sleep(1)
    await sites.leader.node.set_ack_policy(FAIL, timeout_s=5)
    await asyncio.sleep(1)
    sites.is_cut = True
    with pytest.raises(PolicyUnmet):
        await client.lease_revoke(holder)
    await asyncio.sleep(8)
    assert not waiting.done()
    sites.is_cut = False
    await waiting


@under(FAIL)
async def test_small_requests_take_the_fast_path(sites, client):
    await client.put("first", "")
    with mock.patch.object(
        ServerContext, "_run", autospec=True, side_effect=ServerContext._run
    ) as general_path:
        await client.get("a")
        assert (await client.put("a", "")).ack.met == "yes", "trailers arrive"
        await client.get_prefix("a")
        assert not general_path.called
        await client.put("a", "", ack=AckWish(replicas=1))
        assert general_path.called


@pytest.mark.slow
@under(FAIL)
async def test_a_member_without_a_majority_refuses_a_prefix_read_before_the_deadline(sites, client):
    async with sites.client(["n3"]) as reader:
        sites.is_cut = True
        with pytest.raises(ClientError, match="request timed out"):
            await reader.get_prefix("a", timeout_s=0.6)


@pytest.mark.slow
@under(FAIL)
async def test_a_retried_revocation_waits_for_the_policy_like_the_first(sites, client):
    lease_id = await client.lease_grant(600)
    sites.is_cut = True
    revoking = asyncio.create_task(client.lease_revoke(lease_id))
    await asyncio.sleep(0.2)
    sites.running["n1"].reset_clients()
    with pytest.raises(PolicyUnmet):
        await revoking


@pytest.mark.slow
@on_sites(AckPolicy(), has_users=True)
async def test_a_member_with_outdated_users_does_not_refuse_a_new_one(sites):
    sites.is_cut = True
    for command in user("new"):
        await sites.leader.context.propose(CommandKind.AUTH, LocalCall(command.SerializeToString()), command)
    async with Client("n3:2379,n1:2379", timeout_s=30, user="new", password=PASSWORD) as client:
        await client.member_list()
        await asyncio.sleep(5)
        client._calls._prefer(client._calls._connections["n3:2379"])
        await client.member_list()


@pytest.mark.slow
@under(AckPolicy())
async def test_serializable_pages_go_on_at_a_member_that_is_behind(sites, client):
    sites.one_way_s = 0.3
    await asyncio.gather(*map(client.put, "abc"))  # the client reads one page ahead
    async with sites.client(["n1", "n3"]) as reader:
        pages = reader.range_pages("a", "d", page_keys=1, serializable=True)
        await anext(pages)
        sites.kill("n1")
        assert [kv.key async for page in pages for kv in page] == [b"b", b"c"]
