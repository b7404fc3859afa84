"""Sagas and TCC blocks that are open while the members, and then a participant's library, change release.

All calls are signed, and the participant (`till.py`) verifies them.
"""

import shutil
import sys
from contextlib import AsyncExitStack, suppress
from pathlib import Path

import aiohttp
import pytest

from coordinator.reasons import Reason
from quorumlog import Coordinator, Message, Refused, Run, Saga, Tcc, Workflows, sign_call
from quorumlog._protocol.signing import SECRET_VARIABLE
from tests.compatibility.upgrades.shop import Shop
from tests.support.cluster.cluster import wait_until
from tests.support.ports import free_port
from tests.support.releases import python_arguments
from tests.support.signing_secrets import SECRET

pytestmark = pytest.mark.slow

MARCH = {"period": "2027-03-01T00:00:00Z"}


class Till(Shop):
    """Members that sign their calls, and a participant in a process of its own."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self._port = free_port()
        self.plain, self.book, self.held = (
            f"http://127.0.0.1:{self._port}/{path}" for path in ("plain", "book", "held")
        )
        (directory / "secrets").write_text(SECRET)
        for source in self._sources.values():
            shutil.copy(Path(__file__).with_name("till.py"), source)
        self.query("CREATE TABLE call (gid, branch_id, op, webhook_id)")

    def command(self, index: int, **changed: str) -> list[str]:
        secrets = str(self.directory / "secrets")
        return super().command(index, coordinator_signing_secret_file=secrets, **changed)

    async def deploy(self, release: str) -> None:
        if self.workers:
            self.kill_worker("till")
        program = [sys.executable, *python_arguments(self._sources[release], "till")]
        command = [*program, str(self._port), str(self.database), SECRET]
        self.workers["till"] = self.spawn(command, self.directory / f"till-{release}.log")

        async def listens() -> bool:
            with suppress(aiohttp.ClientError):
                async with aiohttp.request("GET", self.plain):
                    return True
            return False

        await wait_until(listens, "the participant listens")

    async def roll(self, release: str) -> None:
        for index in range(len(self.members)):
            await self.restart(index, release)

    async def wait_for_attempts(self, *gids: str) -> None:
        """Return when each transaction has made two more calls, of which the second began after now."""
        before = {gid: len(self.calls(gid)) for gid in gids}

        async def have_come() -> bool:
            return all(len(self.calls(gid)) >= had + 2 for gid, had in before.items())

        await wait_until(have_come, f"{gids} make calls", poll_s=0.2)

    def calls(self, gid: str) -> list[tuple]:
        return [call for call in self.query("SELECT * FROM call") if call[0] == gid]

    def effects(self, gid: str) -> list[str]:
        return [op for each, op in self.query("SELECT gid, name FROM effect ORDER BY rowid") if each == gid]

    def release_held_calls(self) -> None:
        Path(f"{self.database}.released").touch()

    async def answer_question(self, gid: str, answer: str) -> None:
        """Wait until a barrier has found no record of an action, and answer it."""
        url = f"{self.urls[0]}/v1/transactions/{gid}"

        async def is_answered() -> bool:
            async with aiohttp.request("GET", url) as response:
                question = Reason((await response.json())["attention"]).question
            if question is None:
                return False
            assert self.effects(gid) == []
            query = {"step": question.step, "question": question.id, "answer": answer, "reason": "checked"}
            async with aiohttp.request("POST", f"{url}/answer", params=query) as response:
                return response.status == 200  # not while an attempt is in flight

        await wait_until(is_answered, f"{gid} is answered", poll_s=0.2)

    def refunded_saga(self, gid: str) -> Saga:
        """Return a saga whose first action leaves no row in the barrier, and whose second is refused."""
        saga = Saga(gid=gid, retry_interval_s=1).step(self.plain, compensate=self.held, payload=MARCH)
        return saga.step(self.book, payload="refuse")


async def send_timestamps(till: Till, client: Coordinator) -> None:
    """Send a message and run a workflow, whose requests have a digest of their timestamps."""
    message = Message(gid="message", check_back=till.plain).step(till.book, payload=MARCH)
    await client.send(message, till.connect, lambda cursor: None)
    flows = Workflows("till", till.urls[0])

    @flows.workflow
    async def bill(run: Run, order: dict) -> None:
        await run.post(till.book, order)

    async with flows:
        await bill.run("workflow", MARCH)


async def test_open_sagas_and_blocks_end_well(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(SECRET_VARIABLE, SECRET)
    with Till(tmp_path) as till:
        till.start()
        await till.wait_listening()
        await till.deploy("old")
        async with Coordinator(",".join(till.urls), timeout_s=120) as client, AsyncExitStack() as undecided:

            def block(gid: str):
                return client.tcc(Tcc(gid=gid, timeout_to_fail_s=3600, retry_interval_s=1))

            async def begin(release: str) -> list[str]:
                """Begin a saga that keeps compensating, and a block that keeps confirming."""
                gids = [f"{release}-saga", f"{release}-block"]
                await client.submit(till.refunded_saga(gids[0]))
                async with block(gids[1]) as tries:
                    await tries.call(till.book, till.held, payload=MARCH)
                return gids

            async def ends_with(gid: str) -> list[str]:
                async def has_ended() -> bool:
                    return (await client.find(gid)).status in ("succeed", "failed")

                await wait_until(has_ended, f"{gid} has ended", poll_s=0.2)
                return till.effects(gid)

            async def check_needs_try(gid: str) -> None:
                async with block(gid) as tries:
                    await tries.call(till.plain, till.book)
                await till.wait_for_attempts(gid)
                assert till.effects(gid) == []

            tries = await undecided.enter_async_context(block("undecided"))
            await tries.call(till.plain, f"{till.book}?require_try=0")
            held = await begin("old")
            await till.wait_for_attempts(*held)

            await till.roll("new")
            held += await begin("new")
            await till.wait_for_attempts(*held)
            await check_needs_try("old-library")

            await till.deploy("new")
            await till.roll("old")
            await till.wait_for_attempts(*held)
            await check_needs_try("old-members")
            await send_timestamps(till, client)
            assert await ends_with("message") == ["action"]

            await till.roll("new")
            till.release_held_calls()
            await undecided.aclose()
            assert await ends_with("undecided") == ["confirm"]
            for release in ("old", "new"):
                await till.answer_question(f"{release}-saga", "run")
                assert await ends_with(f"{release}-saga") == ["compensate"]
                assert await ends_with(f"{release}-block") == ["try", "confirm"]
            await check_needs_try("all-new")

        calls = set(till.query("SELECT * FROM call"))
        assert len(calls) == len({call[:3] for call in calls}), "each call has one webhook-id"


async def test_a_barrier_asks_only_once_its_library_and_its_caller_are_upgraded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The actions leave no row. Each workflow stays open while the members and the library change."""
    monkeypatch.setenv(SECRET_VARIABLE, SECRET)
    with Till(tmp_path) as till:
        till.start()
        await till.wait_listening()
        till.release_held_calls()
        flows = Workflows("till", ",".join(till.urls))

        @flows.workflow
        async def order(run: Run) -> None:
            await run.post(till.plain, undo=till.book)
            await run.event("refused")
            raise Refused("sold out")

        async def has_ended(gid: str) -> bool:
            return (await client.find(gid)).status == "failed"

        async def refund(gid: str, answer: str = "") -> list[str]:
            await (order.send(gid, "refused") if "order" in gid else client.submit(till.refunded_saga(gid)))
            if answer:
                await till.answer_question(gid, answer)
            await wait_until(lambda: has_ended(gid), f"{gid} has ended", poll_s=0.2)
            return till.effects(gid)

        async with Coordinator(",".join(till.urls), timeout_s=120) as client, flows:
            await till.deploy("new")
            for gid in ("order-old-library", "order-all-new"):
                await order.start(gid)
            assert await refund("old-members") == ["compensate"]
            await till.deploy("old")
            await till.roll("new")
            assert await refund("old-library") == await refund("order-old-library") == ["compensate"]
            await till.deploy("new")
            assert await refund("all-new", "skip") == await refund("order-all-new", "skip") == []


async def test_either_library_recognizes_the_rows_of_the_other(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(SECRET_VARIABLE, SECRET)
    with Till(tmp_path) as till:
        for release in ("old", "new", "old"):
            await till.deploy(release)
            for gid in {"old", release} | {gid for gid, *_ in till.query("SELECT * FROM effect")}:
                query = f"gid={gid}&trans_type=saga&branch_id=01&op=action&quorumlog_digest=0123abcd"
                url = f"{till.book}?{query}&quorumlog_canonical=4567abcd&quorumlog_times=89abcdef"
                async with aiohttp.request("POST", url, headers=sign_call("POST", url, b"")) as response:
                    assert response.status == 200, await response.text()
        assert till.effects("old") == till.effects("new") == ["action"]
