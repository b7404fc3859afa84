"""Steps that differ only in plain objects or in ids keep their places, or the workflow halts."""

import asyncio
from io import StringIO
from itertools import permutations

import pytest
from pydantic import SecretStr

from quorumlog import NeedsAttention, RolledBack, Run
from quorumlog._protocol.entries import FORMAT_FINGERPRINTS, FORMAT_SHAPES
from tests.library.workflows.diary import Diary
from tests.library.workflows.world import World, outcome, run_for, running, virtually


class Holder:
    def __init__(self, **attributes: object) -> None:
        vars(self).update(attributes)


KINDS = {
    "an object": (lambda name: Holder(name=name), lambda given: given.name),
    "a nested object": (lambda name: Holder(payee=Holder(names=[name])), lambda given: given.payee.names[0]),
    "an id": (lambda name: {"session_id": f"id of {name}"}, lambda given: given["session_id"][-1]),
}


def paying(diary: Diary, kind: str, order: str):
    """Return a workflow that pays as if it looped over a set, and waits after each payment."""
    make, read = KINDS[kind]

    def pay(given: object) -> str:
        return diary.write(read(given))

    def repay(given: object, *, result: str) -> None:
        diary.strike(read(given), result=result)

    async def payout(run: Run) -> None:
        for name in order:
            await run.step(pay, make(name), undo=repay)
            await run.receive("next")

    return payout


@pytest.mark.sampled(cases=3)
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("later", [*map("".join, permutations("abc"))])
@pytest.mark.parametrize(("paid", "is_cancelled"), [(1, False), (2, False), (2, True)])
@virtually
async def test_another_order_halts_or_is_right(world: World, diary, kind, later, paid, is_cancelled) -> None:
    async with running(world, paying(diary, kind, "abc")) as flow:
        await flow.start("1")
        for _ in range(paid - 1):
            await flow.send_message("1", "next")
        await asyncio.sleep(1)
    async with running(world, paying(diary, kind, later)) as flow:
        for _ in range(0 if is_cancelled else 4 - paid):
            await flow.send_message("1", "next")
        if is_cancelled:
            await flow.cancel("1")
        is_same = later[:paid] == "abc"[:paid]
        if is_same and not is_cancelled:
            await flow.run("1")
        else:
            with pytest.raises(RolledBack if is_same else NeedsAttention):
                await flow.run("1")
    undone = ["not b (b!)", "not a (a!)"] * is_cancelled
    assert diary.lines == (
        [*"ab", *undone] if is_same and undone else [*(later if is_same else "abc"[:paid])]
    )


@virtually
async def test_a_client_may_still_change_if_it_tells_no_steps_apart(world: World, diary: Diary) -> None:
    def version(host: str):
        async def order(run: Run) -> None:
            client = Holder(host=host)
            for _ in range(2):
                await run.step(lambda client: diary.write(client.host), client, undo=id)
                await run.event("go")

        return order

    await run_for(1, world, version("old"))
    assert world.state("1").format == FORMAT_FINGERPRINTS
    await world.send("1", "go")
    await outcome(world, version("new"))
    assert diary.lines == ["old", "new"]


@virtually
async def test_only_a_worker_that_compares_contents_gets_such_steps(world: World, diary: Diary) -> None:
    async with running(world, paying(diary, "an object", "ab")) as flow:
        await flow.start("1")
        await asyncio.sleep(1)
        assert world.state("1").format == FORMAT_FINGERPRINTS
        await flow.send_message("1", "next")
        await asyncio.sleep(1)
        assert world.state("1").format == FORMAT_SHAPES


@pytest.mark.sampled(cases=5)
@pytest.mark.parametrize(
    "make",
    [
        lambda secret: {"password": secret},
        lambda secret: {"password": int(secret)},
        lambda secret: {"auth": {"user_id": secret}},
        lambda secret: {"credentials": Holder(name=secret)},
        lambda secret: Holder(key=secret),
        lambda secret: Holder(body=StringIO(secret)),
        lambda secret: Holder(dsn=f"password={secret}"),
        lambda secret: Holder(url=f"https://ada:{secret}@files/"),
        lambda secret: Holder(account_id=SecretStr(secret)),
    ],
)
@virtually
async def test_steps_halt_if_they_differ_only_in_what_is_never_hashed(world: World, make) -> None:
    async def order(run: Run) -> None:
        for secret in (str(4700 + 11), str(4700 + 12)):
            await run.step(id, make(secret))

    with pytest.raises(NeedsAttention, match="a credential or a client"):
        await outcome(world, order)
