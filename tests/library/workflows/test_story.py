"""The history of a workflow, from a real worker to the API and the text of `tx show`."""

import asyncio
import json
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime, timedelta

import pytest

from coordinator.storage import failures
from quorumlog import NeedsAttention, Refused, Retry, Run, Workflows
from quorumlog.http import Reply
from quorumlog_cli.tx.rendering import describe, retry_warning
from quorumlog_cli.tx.workflow_rendering import format_arguments
from tests.library.workflows.stories import get, story
from tests.library.workflows.world import PATIENCE_S, Process, World, outcome, running, virtually
from tests.support.coordinator.guarded import Api

SECRET = "confidential"


async def shown(world: World, query: str = "", later_s: float = 0) -> str:
    told = await story(world, query)
    transaction = await get(world, "/v1/transactions/1") | {"story": told}
    now = datetime.fromisoformat(transaction["created"]).astimezone() + timedelta(seconds=later_s)
    return "\n".join(describe(transaction, now, is_one_step="step" in query))


def rows(told: dict, *fields: str) -> list[tuple]:
    return [tuple(step[name] for name in ("id", "state", *fields)) for step in told["steps"]]


def waits(told: dict) -> list[tuple]:
    return [(wait["type"], wait["name"]) for wait in told["waits"]]


async def echo(value: object) -> object:
    return value


def look_up(key: str) -> str:
    return {}[key]


async def broken(key: str = "tracking") -> str:
    return look_up(key)


async def refuse(reason: str) -> None:
    raise Refused(reason)


@virtually
async def test_a_waiting_workflow_has_its_values_and_its_deadline(world: World) -> None:
    async def order(run: Run, customer: str, *, count: int) -> object:
        await run.step(echo, "receipt")
        await run.set_progress("charged")
        return await run.event("approval", timeout_s=3 * 86_400)

    async with running(world, order) as flow:
        await flow.start("1", "ada", count=2)
        await flow.send_message("1", "note", 7)
        await asyncio.sleep(1)
        told, text = await story(world), await shown(world)
        assert rows(told, "name", "result") == [
            ("01", "done", "echo", '"receipt"'),
            ("03", "waiting", "approval", None),
        ]
        assert waits(told) == [("event", "approval")]
        assert rows(await story(world, "?step=echo")) == [("01", "done")]
        left = datetime.fromisoformat(told["waits"][0]["until"]) - datetime.fromisoformat(
            told["steps"][0]["ended"]
        )
        assert round(left.total_seconds() / 3_600) == 72
        for part in (
            '"ada", count=2',
            '"charged"',
            "the event approval, which times out in ",
            "message note: 7",
            "whoever sends the event approval",
        ):
            assert part in text
        assert told["worker"]
        await flow.send("1", "approval", True)
        await flow.result("1")
    told = await story(world)
    assert (told["result"], told["waits"], told["steps"][1]["result"]) == ("true", [], "true")


@virtually
async def test_waits_end_as_in_the_replay(world: World) -> None:
    async def order(run: Run) -> None:
        with suppress(TimeoutError):
            await run.receive("item", timeout_s=1)
        async for _ in run.as_finished(lambda run: run.sleep(1), lambda run: run.receive("item")):
            break
        await run.sleep(2)
        assert [await run.receive("item"), await run.receive("item")] == [1, 2]

    async with running(world, order) as flow:
        await flow.start("1")
        await asyncio.sleep(3)
        assert waits(await story(world)) == [("timer", None)]
        for value in 1, 2, 3:
            await flow.send_message("1", "item", value)
        await flow.result("1")
    told = await story(world)
    received = [(step["state"], step["result"]) for step in told["steps"] if step["type"] == "message"]
    assert received == [("timed out", None), ("cancelled", None), ("done", "1"), ("done", "2")]
    assert [each["value"] for each in told["unreceived"]] == ["3"]


@virtually
async def test_a_post_whose_retry_is_due_waits_for_a_probe(world: World) -> None:
    async def order(run: Run) -> None:
        await run.gather(lambda run: run.post("http://pay.example/take"), lambda run: run.step(broken))

    world.answers["http://pay.example/take"] = [Reply(503, "")]
    async with running(world, order) as flow:
        await flow.start("1")
        await asyncio.sleep(0.1)
        assert "probe" not in await shown(world)
        text = await shown(world, later_s=60)
        assert "/take, which waits for a probe, or is running (due for " in text
        assert "broken, now (due for " in text


@pytest.mark.slow
@virtually
async def test_all_failures_are_counted_across_workers_and_few_are_kept(world: World) -> None:
    attempts = []

    async def label() -> str:
        attempts.append(None)
        return await broken() if len(attempts) <= 300 else "printed"

    async def order(run: Run) -> None:
        await run.step(label, retry=Retry(first_s=0.01, max_s=0.02))

    async with running(world, order) as flow:
        await flow.start("1")
        await asyncio.sleep(1.5)
        assert waits(await story(world)) == [("retry", "label")]
        assert await flow.status("1") == "needs attention"
        text = await shown(world)
        assert "KeyError: 'tracking'" in text
        assert ", in look_up" in text
        assert "attempts.py" not in text
    await outcome(world, order)
    (step,) = (await story(world))["steps"]
    assert (step["state"], step["attempts"], step["failures_total"]) == ("done", 301, 300)
    numbers = [each["number"] for each in step["failures"]]
    assert (numbers[:5], numbers[-1]) == ([1, 2, 3, 4, 5], 300)
    assert all("in look_up" in each["traceback"] for each in step["failures"])
    stored = await world.coordinator.kv.range(*failures.key_range("1"))
    assert len(stored) <= 11
    assert sum(b"look_up" in item.value for item in stored) == 1
    assert len(world.batches) < 40
    assert not world.journal("1", "error")


@virtually
async def test_a_report_whose_answer_is_lost_counts_once(world: World) -> None:
    request, repeated = world.request, []

    async def twice(route: str, body: str):
        if '"error"' in body:
            repeated.append(await request(route, body))
        return await request(route, body)

    async def order(run: Run) -> None:
        await run.step(broken, retry=Retry(attempts=3))

    world.request = twice
    await outcome(world, order)
    assert repeated
    assert rows(await story(world), "attempts", "failures_total") == [("01", "failed", 3, 3)]
    assert len((await get(world, "/v1/transactions/1"))["timeline"]) == 3


@virtually
async def test_many_failing_steps_are_counted_within_the_limit(world: World, monkeypatch) -> None:
    async def order(run: Run) -> None:
        async def branch(run: Run) -> None:
            with suppress(Exception):
                await run.step(broken, retry=Retry(attempts=3, first_s=0))

        await run.gather(*[branch] * 25)

    monkeypatch.setattr(failures, "KEYS_MAX", 10)
    await outcome(world, order)
    assert [step["failures_total"] for step in (await story(world))["steps"]] == [3] * 25
    assert len(world.cluster.disk.range(*failures.key_range("1"))) <= 10 + 25 + 1


@virtually
async def test_a_rollback_with_a_failing_compensation(world: World) -> None:
    async def order(run: Run) -> None:
        await run.step(echo, "a", undo=broken)
        await run.step(echo, "b", undo=echo)
        await run.step(refuse, "sold out")

    async with running(world, order) as flow:
        await flow.start("1")
        await asyncio.sleep(1)
        told = await story(world)
    assert rows(told, "op", "undone", "reason") == [
        ("01", "done", "action", False, None),
        ("02", "done", "action", True, None),
        ("03", "refused", "action", False, "sold out"),
        ("02", "done", "compensate", False, None),
        ("01", "retrying", "compensate", False, None),
    ]


@virtually
async def test_a_halted_workflow_has_its_traceback(world: World) -> None:
    async def order(run: Run) -> None:
        look_up("price")

    async with running(world, order) as flow:
        with pytest.raises(KeyError):
            await flow.run("1")
        assert await flow.status("1") == "needs attention"
        assert ", in look_up" in await shown(world)
        assert waits(await story(world)) == [("worker", "order")]


@virtually
async def test_locks_slots_and_children(world: World) -> None:
    flows = Workflows("shop", patience_s=PATIENCE_S)

    @flows.workflow(at_once=2)
    async def pack(run: Run) -> None:
        await run.lock("shelf")
        await run.event("packed")

    @flows.workflow
    async def order(run: Run) -> None:
        await run.step(pack.run, "a")

    async with Process(world, flows):
        for flow, gid in (order, "1"), (pack, "b"), (pack, "c"):
            await flow.start(gid)
            await asyncio.sleep(1)
        assert [waits(await story(world, gid=gid)) for gid in "1bc"] == [
            [("child", "a")],
            [("lock", "shelf")],
            [("slot", "pack")],
        ]
        assert (await story(world, gid="b"))["waits"][0]["behind"] == ["a"]
        await pack.send("a", "packed")
        await order.result("1")
    told = await story(world)
    shown_as = {"shown_status": "succeeded", "may_be_committed": True}
    assert told["children"] == [{"gid": "a", "function": "pack", "status": "succeed", **shown_as}]
    assert rows(told, "child") == [("01", "done", "a")]
    assert (await story(world, gid="a"))["parent"]["gid"] == "1"


@virtually
async def test_steps_are_paged_and_long_results_are_cut(world: World) -> None:
    async def order(run: Run) -> None:
        for _ in range(5):
            await run.step(echo, "x" * 3_000)

    await outcome(world, order)
    assert rows(await story(world, "?limit=2"), "truncated") == [("04", "done", True), ("05", "done", True)]
    assert "Steps 2 to 3 of 5." in await shown(world, "?limit=2&offset=1")
    assert "x" * 3_000 in await shown(world, "?step=02")
    for query, status in ("step=09", 404), ("limit=0", 400), ("offset=-1", 400), ("limt=1", 400):
        answer = await Api(world.cluster).ask("unbound read", f"GET /v1/transactions/1/story?{query}")
        assert answer.status == status


@virtually
async def test_continuing_as_new_begins_a_new_story(world: World) -> None:
    async def order(run: Run, round_: int) -> None:
        if not round_:
            with suppress(Exception):
                await run.step(broken, retry=Retry(attempts=1))
            await run.continue_as_new(1)
        await run.step(echo, 1)

    await outcome(world, order, 0)
    told = await story(world)
    assert (told["arguments"], rows(told)) == ("[[1], {}]", [("g1-01", "done")])
    assert not world.cluster.disk.range(*failures.key_range("1"))


@virtually
async def test_credentials_are_masked(world: World) -> None:
    url = f"postgres://shop:{SECRET}@db/shop"

    async def order(run: Run, settings: dict) -> dict:
        with suppress(Exception):
            await run.step(broken, url, retry=Retry(attempts=1))
        return await run.step(echo, settings)

    await outcome(world, order, {"db": url, "login": {"password": SECRET, "user": "ada"}})
    text = json.dumps(await story(world))
    assert SECRET not in text
    assert "ada" in text
    assert not any(
        SECRET.encode() in item.value for item in world.cluster.disk.range(*failures.key_range("1"))
    )


@virtually
async def test_codes_are_masked_wherever_they_are_shown_but_the_caller_gets_them(world: World) -> None:
    code = 9_876_543_210

    async def generate_pin() -> int:
        return code

    async def order(run: Run, card: dict, *, cvv: int) -> dict:
        await run.set_progress({"otp_code": code})
        with suppress(Refused):
            await run.step(refuse, f"pin={await run.step(generate_pin)} is wrong")
        with suppress(Exception):
            await run.step(broken, f"cvv={cvv}", retry=Retry(attempts=1))
        return {"totp": await run.event("otp"), **await run.step(echo, card)}

    async with running(world, order) as flow:
        await flow.start("1", {"securityCode": code, "holder": "ada"}, cvv=code)
        await flow.send("1", "pin", code)  # stays unreceived
        await flow.send("1", "otp", code)
        assert await flow.result("1") == {"totp": code, "securityCode": code, "holder": "ada"}
    told = await story(world)
    text = json.dumps([told, await get(world, "/v1/transactions/1")]) + await shown(world)
    assert str(code) not in text
    assert "ada" in told["result"] and told["unreceived"][0]["value"] == '"***"'


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("options", [({"hide_values": True}, {}), ({}, {"hide_values": True})])
@virtually
async def test_no_route_shows_hidden_values(world: World, options) -> None:
    flows = Workflows("shop", patience_s=PATIENCE_S, attempts_max=1, **options[0])

    @flows.workflow(**options[1])
    async def order(run: Run, how: str, value: str) -> str:
        await run.set_progress(value)
        await run.step(echo, value)
        if how == "bug":
            look_up(value)
        return await run.step({"fails": broken, "refuses": refuse, "succeeds": echo}[how], value)

    @flows.workflow(hide_values=False)
    async def public(run: Run, value: str) -> None: ...

    gids = "fails", "refuses", "succeeds", "bug"
    async with Process(world, flows):
        await public.run("public", "open")
        for gid in gids:
            await order.start(gid, gid, SECRET)
        await order.send_message("fails", "note", SECRET)
        await asyncio.sleep(2)
    async with running(world, order.function):  # a worker that states nothing leaves the setting
        paths = ["/v1/transactions", "/api/dtmsvr/all"]
        for gid in gids:
            one = f"/v1/transactions/{gid}"
            paths += [f"{one}?payloads=true", f"{one}/story", f"/api/dtmsvr/query?gid={gid}"]
        for path in paths:
            assert SECRET not in json.dumps(await get(world, path)), path
    assert "in look_up" in (await story(world, gid="fails"))["steps"][1]["failures"][0]["traceback"]
    assert "open" in (await story(world, gid="public"))["arguments"]


@dataclass
class Card:
    number: str

    def __post_init__(self) -> None:
        raise ValueError(f"bad card {self.number}")


@virtually
async def test_the_reason_for_a_halt_quotes_no_hidden_value(world: World) -> None:
    flows = Workflows("shop", patience_s=PATIENCE_S, hide_values=True)

    @flows.workflow
    async def order(run: Run) -> None:
        await run.receive("card", returns=Card)

    @flows.workflow
    async def pay(run: Run) -> None:
        await run.step(read_card)

    async with Process(world, flows):
        await order.start("order")
        await order.send_message("order", "card", {"number": SECRET})
        await pay.start("pay")
        await asyncio.sleep(2)
        for gid in ("order", "pay"):
            shown = await get(world, f"/v1/transactions/{gid}")
            assert shown["attention"]
            assert SECRET not in json.dumps(shown)


def read_card() -> Card:
    return {"number": SECRET, "read": object()}  # it cannot be stored


@virtually
async def test_a_function_that_no_worker_defines_needs_attention(world: World) -> None:
    async def order(run: Run) -> None: ...

    async with running(world, order) as flow:
        start = {"service": "shop", "gid": "1", "function": "odrer", "arguments": "[[], {}]"}
        assert (await world.request("start", json.dumps(start))).status == 200
        with pytest.raises(NeedsAttention, match="has a workflow called odrer"):
            await flow.result("1")


@virtually
async def test_wrong_arguments_name_the_function(world: World) -> None:
    async def order(run: Run) -> None:
        await run.step(echo, 1, 2)

    async with running(world, order) as flow:
        with pytest.raises(TypeError, match=r"workflow order .* too many positional arguments"):
            await flow.start("1", 1)
        with pytest.raises(TypeError, match=r"function echo .* too many positional arguments"):
            await flow.run("1")


@virtually
async def test_a_halted_workflow_is_not_said_to_go_forward(world: World) -> None:
    async def order(run: Run) -> None:
        look_up("tracking")

    async with running(world, order) as flow:
        with pytest.raises(KeyError):
            await flow.run("1")
        text = await shown(world)
        assert "needs attention: halted, 0 steps done" in text and "resumes when a fix is deployed" in text


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (
            '[[0.1000000000000000055511, [1e999]], {"a": {"b": 1.50}}]',
            '0.1000000000000000055511, [1e999], a={"b": 1.50}',
        ),
        ('[[], {"a": "], {\\"", "b": null}]', 'a="], {\\"", b=null'),
        ('[[{"1": 2}], {}, {"0": [[[], "keys", []]]}]', '{"1": 2}'),
        ("[[1], {}, 2]", "[[1], {}, 2]"),
    ],
)
def test_arguments_are_shown_as_in_a_call(arguments: str, expected: str) -> None:
    assert format_arguments(arguments) == expected


@virtually
async def test_the_dry_run_of_a_retry_covers_steps(world: World) -> None:
    async def order(run: Run) -> None:
        await run.step(broken)

    async with running(world, order) as flow:
        await flow.start("1")
        await asyncio.sleep(5)
        (line,) = retry_warning(await get(world, "/v1/transactions/1"))
    assert line.startswith("1 retries any failing step now")


@virtually
async def test_a_replay_that_raises_early_hides_the_values_of_its_error(world: World) -> None:
    cards = {"4111": 1}

    async def order(run: Run) -> None:
        await run.step(str, cards["4111"])
        await run.event("never")

    async with running(world, order, hide_values=True) as flow:
        await flow.start("1")
        await asyncio.sleep(1)
    cards.clear()
    async with running(world, order, hide_values=True):
        await asyncio.sleep(5)
    assert "raises KeyError" in await world.attention("1")
    assert "4111" not in await world.attention("1")
