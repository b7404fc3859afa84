"""A damaged record stops only its own transaction, and a running coordinator copes with any repair."""

import asyncio
import copy
import functools
import json
import logging
from contextlib import asynccontextmanager, suppress

import pytest

from coordinator import runtime
from coordinator.api.app import Settings, api_routes
from coordinator.api.messages import Request
from coordinator.attention.alerts import Alerts, Recipient
from coordinator.errors import NotFound, Unreadable
from coordinator.operations.index_repair import estimated_clock
from coordinator.storage import checked_kv, encoding, journals, keys, schema, workflows
from coordinator.storage.kv import Write, prefix_end
from coordinator.storage.packing import is_packed, pack
from coordinator.storage.queries import Query
from coordinator.storage.workflows import Outcome
from coordinator.transaction import CallStatus, Result, Status
from quorumlog._protocol.entries import Entry
from quorumlog._protocol.machine import Append, Restart
from quorumlog._protocol.state import Run
from tests.coordinator.samples import TENTH
from tests.coordinator.workflows.worker_requests import DONE, append, begin, claim, order, poll, renew
from tests.support.coordinator.without_journal import store_without_journal
from tests.support.coordinator.world import Node, World, saga, tcc, tcc_branch, virtually
from tests.support.virtual_loop import run_virtually

P = keys.PREFIX
LOCK = Entry("lock", id="02", name='["a"]')
ERROR = Entry("error", id="03", name="pay", error="builtins:KeyError")
VALUES = [
    b"30 3 * * *",
    b"[1]",
    b'{"a": 1}',
    b"",
    b"null",
    b'"text"',
    b"\xff",
    b"[" * 5_000,
    b"1e999",
    b"-1.5",
]
STRAY_KEYS = [
    *("", "x", "g", "g/", "g/x", "g/slow/", "g/slow/state!", "g/slow/attempt/x", "g/slow/x/state"),
    *("executor/x", "executor/", "executor/01", "status/x", "status/submitted/x", "status/submitted/x/y"),
    *("status/succeed/8/x", "late/x", "attention/x", "model/saga/8x/y", "tag/x", "forget/0000000000001"),
    *("service/", "service/x", "service/shop/x/y", "service/shop/event/x", "service/shop/run/x/y"),
    *("g/%73low/state", "schedule/a/b", "schedule/%ff", "topic/a/b"),
]  # fmt: skip


async def scan_for_alerts(world: World) -> None:
    async def notify(*_) -> None:
        return None

    node = world.living
    await Alerts(node.coordinator.kv, node.coordinator, [Recipient(0, "x")], notify, node.deps.unix_ms).scan()


async def populate(world: World) -> None:
    """Store every kind of record."""
    client, flows = world.client, world.client.workflows
    await client.submit(saga("removed"))
    await world.finished("removed")
    await asyncio.sleep(1_810)
    await client.submit(saga("done", steps=5))
    await world.finished("done")
    world.participants.bodies["01/action"] = "{}"
    world.participants.answers["02/action"] = [Result.ONGOING]
    slow, long = saga("slow", retry_interval_s=1, passes_results=True), saga("long", 65, retry_interval_s=1)
    slow.tags = ("a/b",)
    for transaction in (slow, long):
        await client.submit(transaction)
    await client.prepare(tcc("tcc"))
    await client.register("tcc", "tcc", tcc_branch(1))
    await asyncio.sleep(10)
    first = await begin(world, gid="flow", limits=Run("", 0, queue="order", at_once=2))
    await append(world, first, restart=Restart(0, 0, 0), text="[]")
    second = await claim(world, "p1", "flow")
    await flows.append("shop", "flow", Append("p1", second.run.starts, 0, 1, [DONE, LOCK]), "1", [ERROR])
    await flows.hide_values("shop", {"other": True})
    world.disk.write(Write(puts={journals.parent_key("flow"): b"legacy"}))
    await flows.send("flow", "paid", "1")
    outcome = Outcome("step", "take", CallStatus.SUCCEED, "1", 1, 2)
    await store_without_journal(world.living.coordinator, order("legacy").transaction, [outcome], paid="1")
    world.disk.write(Write(puts={keys.result_key("slow", "01"): b"{}"}))
    await flows.schedules.put("nightly", TENTH)
    await client.add_topic_url("news", "http://a.example/", "")
    world.disk.write(Write(puts={keys.ALERTS: b'{"a":{"since":1,"seen":1,"told":["x"]}}'}))


@functools.cache
def populated() -> tuple[dict, float]:
    """Return the records of a busy cluster, and the time."""

    async def run():
        async with World() as world:
            await populate(world)
            world.disk.write(Write(puts={keys.MARKER: b"", keys.packed_key("gone"): pack({})}))  # as in etcd
            return dict(world.disk.items), asyncio.get_running_loop().time()

    return run_virtually(run())


@pytest.fixture(autouse=True)
def _populate_before_the_loop_runs() -> None:
    populated()


def one_of_each_kind() -> list[str]:
    """Return a key of each kind, and of each transaction its state and its request."""
    found = {}
    for key in sorted(populated()[0]):
        is_main = key.endswith(("/state", "/request"))
        found.setdefault(key if is_main or key.count("/") == 2 else schema.kind_of(key), key)
    return [*found.values()]


@asynccontextmanager
async def restored(before_start: Write | None = None, nodes: int = 1):
    items, time_s = populated()
    await asyncio.sleep(time_s - asyncio.get_running_loop().time())
    world = World()
    world.disk.items, world.disk.revision = dict(items), max(item.revision for item in items.values())
    world.disk.write(before_start or Write())
    world.nodes = [Node(world, f"n{number}") for number in range(1, nodes + 1)]
    world.leader = world.nodes[0]
    try:
        for node in world.nodes:
            await node.start()
        yield world
    finally:
        await world.__aexit__()


async def ask(world: World, path: str, method: str = "GET", **path_params: str) -> object:
    routes = api_routes(world.living.coordinator, Settings(check_url=lambda url: None))
    (route,) = (route for route in routes if (route.method, route.path) == (method, path))
    request = Request(method, path)
    request.path_params = path_params
    body = (await route.handler(request)).body
    return json.loads(body) if isinstance(body, bytes) else [json.loads(line) async for line in body if line]


async def check_all_else_works(world: World, key: str) -> None:
    own = (keys.gid_in(key) or "") if schema.kind_of(key) else ""
    gids = {"done", "slow", "long", "tcc", "flow", "legacy"} - {own}
    is_index = key.startswith((keys.STATUS, keys.MODEL))
    for found in ((await ask(world, "/v1/transactions"))["transactions"], await ask(world, "/v1/export")):
        assert {each["gid"] for each in found} >= gids - {keys.gid_of(key) if is_index else ""}
    for path in ("/v1/schedules", "/api/dtmsvr/all"):
        await ask(world, path)
    await world.client.topics()
    await world.client.statistics()
    await scan_for_alerts(world)
    with suppress(Unreadable, NotFound):
        await ask(world, "/v1/transactions/{gid}", gid=own)
    await world.client.submit(saga("new"))
    assert (await begin(world, "p2", gid="other")).run.process == "p2"
    for gid in sorted({"new", "slow"} - {own}):
        assert (await world.finished(gid, 10)).status is Status.SUCCEED


def damage(write: Write, key: str, caplog, *, while_running: bool) -> None:
    @virtually
    async def run() -> None:
        async with restored(None if while_running else write) as world:
            if while_running:
                await asyncio.sleep(0.5)
                world.disk.write(write)
            await check_all_else_works(world, key)

    caplog.clear()
    try:
        run()
        logged = [each for each in caplog.records if each.levelno >= logging.WARNING]
        assert len(logged) <= 3 and not any(each.levelno > logging.WARNING for each in logged), caplog.text
    except BaseException as error:
        error.add_note(f"after {str(write)[:600]}, {while_running=}")
        raise


@pytest.mark.slow
def test_every_kind_of_record_is_covered_and_readable():
    items, _ = populated()
    assert {key: schema.problem(key, item.value) for key, item in items.items()} == dict.fromkeys(items)
    assert {*map(schema.kind_of, items)} == {*schema._KINDS}


@pytest.mark.slow
def test_a_record_that_is_not_json(caplog):
    for number, key in enumerate(one_of_each_kind()):
        damage(Write(puts={key: VALUES[0]}), key, caplog, while_running=number % 2 == 0)


@pytest.mark.slow
@pytest.mark.parametrize("while_running", [False, True])
@pytest.mark.parametrize("value", [*VALUES, None], ids=lambda value: repr(value)[:16])
def test_any_value_of_any_record(caplog, value, while_running):
    for key in one_of_each_kind():
        if value is None and not while_running and key.startswith(keys.PENDING):
            continue  # only a running coordinator notices that an entry of pending work is deleted
        write = Write(deletes=[key]) if value is None else Write(puts={key: value})
        damage(write, key, caplog, while_running=while_running)


def variants(value):
    """Yield copies of a JSON value in which one part is missing, or is something else."""
    yield from (other for other in (None, "x", 10**18, [], {}) if other != value)
    if isinstance(value, dict | list):
        for name in [*value][:20] if isinstance(value, dict) else range(len(value[:1])):
            changed = copy.copy(value)
            del changed[name]
            yield changed
            for part in variants(value[name]):
                changed = copy.copy(value)
                changed[name] = part
                yield changed


@pytest.mark.slow
def test_any_field_of_any_record(caplog):
    """The checks of `schema` suffice: what passes them does no harm to others."""
    for key in one_of_each_kind():
        if schema.kind_of(key).shape is None or key == keys.FORMAT:  # another cluster's id pauses all
            continue
        if is_packed(populated_value(key)):
            continue
        for number, value in enumerate(map(encoding.encode, variants(json.loads(populated()[0][key].value)))):
            if b'"release":%d' % 10**18 in value:  # a coordinator of a distant release stops new work
                continue
            if not schema.problem(key, value) and not schema.has_newer_version(value):
                caplog.set_level(logging.CRITICAL, "coordinator.execution.executor")
                damage(Write(puts={key: value}), key, caplog, while_running=number % 2 == 0)


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("while_running", [False, True])
def test_stray_keys(caplog, while_running):
    caplog.set_level(logging.ERROR, checked_kv.__name__)
    assert {schema.problem(P + key, b"0") for key in STRAY_KEYS} == {schema.UNKNOWN_KEY}
    for value in (b"0", b"x"):
        write = Write(puts={P + key: value for key in STRAY_KEYS})
        damage(write, "", caplog, while_running=while_running)


@virtually
async def test_a_transaction_waits_quietly_for_its_repair_and_then_goes_on(caplog):
    key = keys.state_key("slow")
    async with restored(Write(puts={key: b"secret"}), nodes=3) as world:
        for request in (
            world.client.get("slow"),
            world.client.stop("slow", "ada"),
            world.client.submit(saga("slow")),
        ):
            with pytest.raises(Unreadable, match=f"the record {key} cannot be read: its value is not JSON"):
                await request
        assert (await ask(world, "/v1/status"))["unreadable"] == [{"key": key, "problem": schema.NOT_JSON}]
        reads = count_reads(world, key)
        await asyncio.sleep(20)
        assert len(reads) <= 10
        assert caplog.text.count(key) == 3, "once on each node"
        assert "secret" not in caplog.text
        world.disk.write(Write(puts={key: populated_value(key)}))
        assert (await world.finished("slow", 10)).status is Status.SUCCEED
        assert (await ask(world, "/v1/status"))["unreadable"] == []


@pytest.mark.parametrize(("part", "applied"), [("request", "no"), ("attempt/00000009", "yes")])
@virtually
async def test_the_error_says_whether_an_action_was_carried_out(part, applied):
    async with restored(Write(puts={keys.group("slow") + part: b"?"})) as world:
        with pytest.raises(Unreadable) as caught:
            await ask(world, "/v1/transactions/{gid}/stop", "POST", gid="slow")
        assert caught.value.applied == applied


def populated_value(key: str) -> bytes:
    return populated()[0][key].value


def count_reads(world: World, key: str) -> list[str]:
    reads = []
    for node in world.nodes:

        async def get(asked: str, node=node):
            reads.extend([asked] * (asked == key))
            return await Node.get(node, asked)

        node.get = get
    return reads


@virtually
async def test_a_waiting_request_learns_of_the_damage():
    async with restored() as world:
        world.participants.answers["action"] = [Result.ONGOING]
        waiting = asyncio.create_task(world.client.wait("tcc", 60))
        await asyncio.sleep(1)
        world.disk.write(Write(puts={keys.state_key("tcc"): b"[]"}))
        with pytest.raises(Unreadable):
            await asyncio.wait_for(waiting, 1)


@pytest.mark.slow
@virtually
async def test_retention_passes_over_a_damaged_transaction():
    async with World() as world:
        for gid in "abc":
            await world.client.submit(saga(gid))
            await world.finished(gid)
        world.disk.write(Write(puts={keys.request_key("b"): b"{}"}))
        await asyncio.sleep(1_810)
        assert [gid for gid in "abc" if keys.request_key(gid) in world.disk.items] == ["b"]


@virtually
async def test_a_record_of_a_newer_version_is_not_damaged():
    newer = {
        keys.state_key("tcc"): b'{"v":99}',
        keys.group("tcc") + "novel": b"",
        keys.request_key("tcc"): b"?",
    }
    async with restored(Write(puts=newer)) as world:
        for key in newer:
            with suppress(encoding.UnknownVersion):
                await world.living.coordinator.kv.get(key)
        assert await world.client.unreadable() == {}


@virtually
async def test_pages_are_full_despite_stray_keys():
    strays = {f"{keys.model_prefix('saga')}8299999{number:03}": b"" for number in range(200)}
    async with restored(Write(puts=strays)) as world:
        for newest_first in (True, False):
            page = await world.client.find(Query(model="saga", newest_first=newest_first))
            assert {each.gid for each in page.transactions} == {"done", "slow", "long"}


@virtually
async def test_a_damaged_schedule_or_topic_can_be_replaced_and_removed():
    key = workflows.schedule_key("nightly")
    async with restored(Write(puts={key: b"30 3 * * *", keys.topic_key("news"): b"[]"})) as world:
        schedules = world.client.workflows.schedules
        with pytest.raises(Unreadable):
            await schedules.pause("nightly", "ada")
        await schedules.put("nightly", TENTH)
        assert [*await schedules.all()] == ["nightly"]
        world.disk.write(Write(puts={key: b"{}"}))
        await schedules.remove("nightly")
        await world.client.remove_topic("news")
        assert world.disk.items.keys().isdisjoint([key, keys.topic_key("news")])


@pytest.mark.parametrize("key", ["g/flow/state", "g/flow/request", "service/shop/run/flow"])
@virtually
async def test_workers_get_no_hints_about_a_damaged_workflow_until_it_is_repaired(key):
    async with restored(Write(puts={P + key: b"?"})) as world:
        await world.client.workflows.heartbeats.release("shop", "p1")
        await renew(world, "p2")
        with pytest.raises(Unreadable):
            await claim(world, "p2", "flow")
        assert not any("flow" in hints for hints in await poll(world, "p2", own=["flow"]))
        world.disk.write(Write(puts={P + key: populated_value(P + key)}))
        assert "flow" in (await poll(world, "p2")).free


# --- repairs ------------------------------------------------------------------------------------------------


def deletion(prefix: str) -> Write:
    return Write(deleted_ranges=[(prefix, prefix_end(prefix))])


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("is_listed", [True, False], ids=["each change arrives", "the changes are lost"])
@pytest.mark.parametrize("prefix", [P, keys.REGISTRY, keys.STATUS, keys.GROUP])
@virtually
async def test_any_range_may_be_deleted(prefix, is_listed):
    async with restored(nodes=2) as world:
        world.participants.answers["action"] = [Result.ONGOING]
        await asyncio.sleep(3)
        followers, world.disk.followers = world.disk.followers, world.disk.followers * is_listed
        world.disk.write(deletion(prefix))
        world.disk.followers = followers
        for _, receive, _ in () if is_listed else followers:
            receive(None)
        world.participants.answers.clear()
        await world.client.submit(saga("new"))
        are_gone = prefix in (P, keys.GROUP)
        for gid in ("new",) if are_gone else ("new", "slow", "long"):
            assert (await world.finished(gid, 10)).status is Status.SUCCEED
        await asyncio.sleep(3)
        assert {node.coordinator.state().unfinished for node in world.nodes} == {0 if are_gone else 3}
        assert (workflows.run_key("shop", "flow") in world.disk.items) != are_gone


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("while_running", [False, True])
@virtually
async def test_deleting_its_state_deletes_an_unfinished_transaction(while_running):
    write = Write(deletes=[keys.state_key("tcc"), keys.state_key("flow")])
    async with restored(None if while_running else write) as world:
        world.disk.write(write)
        await asyncio.sleep(3)
        await renew(world, "p2")  # the heartbeat of any worker releases the locks of deleted workflows
        left = [key for key in world.disk.items if {"tcc", "flow"} & {*key.split("/")}]
        assert [key for key in left if not key.startswith(keys.TAG)] == []


@virtually
async def test_the_indexes_follow_a_status_that_was_changed_by_hand():
    key = keys.state_key("tcc")
    async with restored() as world:
        world.disk.write(
            Write(puts={key: populated_value(key).replace(b'"prepared"', b'"failed","finished":1')})
        )
        await asyncio.sleep(3)
        assert [each.gid for each in (await world.client.find(Query(status=Status.FAILED))).transactions] == [
            "tcc"
        ]
        assert not (await world.client.find(Query(status=Status.PREPARED))).transactions


@virtually
async def test_a_stray_entry_does_not_displace_the_right_one():
    async with restored() as world:
        await world.client.abort("tcc", "tcc", "")
        world.disk.write(
            Write(puts={f"{keys.status_prefix(Status.PREPARED)}{keys.age(1)}/tcc": b"%d" % 10**12})
        )
        assert (await world.finished("tcc", 10)).status is Status.FAILED


@virtually
async def test_the_expiry_of_a_deleted_tombstone_spares_the_next_transaction_with_its_id():
    async with World() as world:
        await world.client.prepare(tcc(timeout_to_fail_s=3600))
        world.disk.write(Write(puts={keys.timed_key(keys.FORGET, world.living.deps.unix_ms(), "g"): b""}))
        await asyncio.sleep(11)
        assert (await world.client.get("g")).status is Status.PREPARED


@virtually
async def test_a_clock_that_is_not_stored_yet_is_not_estimated_from_a_wall_clock():
    async with World() as world:
        await world.client.prepare(tcc(timeout_to_fail_s=30))
        assert await estimated_clock(world.living.coordinator.kv, world.living.deps.unix_ms() + 10**7) == 0


@virtually
async def test_a_clock_that_arrives_during_its_estimate_wins(monkeypatch):
    async def estimate_while_catching_up(*_):
        world.disk.write(Write(puts={keys.CLOCK: b"20000"}))
        await asyncio.sleep(0.1)
        return 10**7

    monkeypatch.setattr(runtime, "estimated_clock", estimate_while_catching_up)
    async with (world := World()):
        await asyncio.sleep(1)
        assert 20_000 <= world.living.deps.clock.now() < 30_000


@virtually
async def test_timers_survive_the_loss_of_the_clock():
    async with World() as world:
        world.disk.write(Write(puts={keys.CLOCK: b"1000000000"}))
        await world.client.prepare(tcc(timeout_to_fail_s=30))
        await world.living.stop()
        world.disk.write(Write(puts={keys.CLOCK: b"noon"}))
        world.nodes = [await Node(world, "n1").start()]
        await asyncio.sleep(25)
        assert (await world.client.get("g")).status is Status.PREPARED
        assert (await world.finished("g", 10)).status is Status.FAILED
