"""What a run of `transact` that writes nothing tells its caller while the second site is cut off."""

import asyncio
from contextlib import nullcontext

import pytest

from kvstore.client import AckWish, Client, NothingWritten, Permission, PolicyUnmet
from raft import AckPolicy
from tests.sites.cluster import on_sites
from tests.sites.policies import DEGRADE, FAIL
from tests.support.kvstore.auth import PASSWORD

MAIN = "n1", "n2"


async def pay(tx):
    if await tx.get("receipt"):
        return "paid before"
    tx.put("receipt")
    return "paid"


async def pay_or_raise(tx):
    if await pay(tx) != "paid":
        raise FileExistsError


async def list_all(tx):
    return len(await tx.get_prefix("r"))


@pytest.mark.parametrize("member", MAIN)
@on_sites(FAIL)
async def test_it_waits_for_the_policy(sites, member):
    async with sites.client([member]) as client:
        sites.is_cut = True
        with pytest.raises(PolicyUnmet):
            await client.transact(pay)
        for function, result in (pay, "paid before"), (pay_or_raise, None), (list_all, 1):
            with pytest.raises(NothingWritten, match="ack policy unmet") as raised:
                await client.transact(function)
            error = raised.value
            assert (error.result, error.applied, error.retryable, error.ack.met) == (result, "no", True, "no")
        with pytest.raises(PolicyUnmet):
            await client.transact(lambda tx: asyncio.gather(tx.get("receipt"), client.put("direct")))
        assert await client.transact(pay, read_only=True) == "paid before"
        sites.is_cut = False
        await asyncio.sleep(5)
        assert await client.transact(pay) == "paid before"
        with pytest.raises(FileExistsError):
            await client.transact(pay_or_raise)


@pytest.mark.parametrize("policy", [AckPolicy(), DEGRADE], ids=["off", "degrade"])
def test_it_waits_for_an_explicit_request(policy):
    @on_sites(policy)
    async def run(sites):
        async with sites.client(MAIN) as client:
            for sites.is_cut in False, True:
                await client.put("receipt")
                assert await client.transact(pay) == "paid before"
                assert await client.transact(pay, ack=AckWish(replicas=1)) == "paid before"
                with pytest.raises(NothingWritten) if sites.is_cut else nullcontext():
                    await client.transact(pay, ack=AckWish(replicas=2, timeout_s=1))

    run()


@pytest.mark.slow
@on_sites(FAIL, has_users=True)
async def test_it_needs_only_the_right_to_read(sites):
    async with sites.client() as root:
        await root.put("receipt")
        await root.auth.role_add("auditor")
        await root.auth.role_grant_permission("auditor", Permission("read", b"receipt"))
        await root.auth.user_add("ann", PASSWORD)
        await root.auth.user_grant_role("ann", "auditor")
    async with Client("n2:2379", user="ann", password=PASSWORD) as client:
        assert await client.transact(pay) == "paid before"


@pytest.mark.slow
@on_sites(FAIL)
async def test_it_runs_again_if_a_failover_has_lost_what_it_read(sites):
    async def pay_during_a_failover(tx):
        result = await pay(tx)
        if sites.is_cut:
            sites.kill("n1", "n2", "n3")
            sites.is_cut = False
            sites.force_new_cluster("n3")
            sites.start("n3")
            await sites.ready()
        return result

    async with sites.client() as client:
        sites.is_cut = True
        with pytest.raises(PolicyUnmet):
            await client.transact(pay)
        assert await client.transact(pay_during_a_failover) == "paid"
        assert await client.get("receipt")
