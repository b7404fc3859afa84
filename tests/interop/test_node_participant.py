"""The participant in examples/node, which follows the manual's barrier, with a real member and PostgreSQL.

Triggers in its database hold a transaction at a chosen point, so that another request can overtake it.
"""

import asyncio
import json
import os
import shutil
import subprocess
import uuid
from contextlib import asynccontextmanager, contextmanager

import aiohttp
import psycopg
import pytest

from tests.support import ROOT
from tests.support.servers import Postgres
from tests.support.servers.process import DIE_WITH_PARENT, START_S_MAX, find

pytestmark = pytest.mark.slow

EXAMPLE = ROOT / "examples" / "node"
WAIT_S_MAX = 60

COMPENSATION_RULE = 'if (call.op === "compensate") await insert(db, call, "action", "compensate");'
CHECK_BACK_RULE = 'await insert(db, call, "msg", "rollback");'

BEFORE_INSERT, IN_COMMIT = 1, 2
"""Where an action or a sender can be held. Each is the key of an advisory lock."""

TRIGGERS = f"""
-- Shows in pg_stat_activity which request a transaction serves.
CREATE FUNCTION announce() RETURNS trigger LANGUAGE plpgsql AS
    $$ BEGIN PERFORM set_config('application_name', NEW.reason, true); RETURN NEW; END $$;
CREATE TRIGGER announce BEFORE INSERT ON dtm_barrier FOR EACH ROW EXECUTE FUNCTION announce();

CREATE FUNCTION hold() RETURNS trigger LANGUAGE plpgsql SET lock_timeout = 0 AS
    $$ BEGIN PERFORM pg_advisory_xact_lock_shared(TG_ARGV[0]::int); RETURN NEW; END $$;
CREATE TRIGGER before_insert BEFORE INSERT ON dtm_barrier
    FOR EACH ROW WHEN (NEW.reason IN ('action', 'msg')) EXECUTE FUNCTION hold({BEFORE_INSERT});
CREATE CONSTRAINT TRIGGER in_commit AFTER INSERT ON dtm_barrier INITIALLY DEFERRED
    FOR EACH ROW WHEN (NEW.reason IN ('action', 'msg')) EXECUTE FUNCTION hold({IN_COMMIT});
"""

UNCHANGED = {"alice": 10, "bob": 10}
TRANSFERRED = {"alice": 7, "bob": 13}
MONEY_LOST = {"alice": 7, "bob": 10}
FROM_ALICE = {"account": "alice", "euros": 3}


async def until(condition):
    async with asyncio.timeout(WAIT_S_MAX):
        while not condition():  # noqa: ASYNC110 - the condition is in a database
            await asyncio.sleep(0.02)


async def post(url, payload, **query):
    """Return the status and the body of the response. Repeat the request while its outcome is unknown."""
    async with asyncio.timeout(WAIT_S_MAX):
        while True:
            async with aiohttp.request("POST", url, params=query, json=payload) as response:
                if response.status < 500:
                    return response.status, await response.json()


class Bank:
    """The running example, and one transaction in which alice pays three euros."""

    def __init__(self, url, database, client):
        self.url, self.database, self.client = url, database, client

    def balances(self):
        return dict(self.database.execute("SELECT name, euros FROM accounts"))

    async def call(self, path, op, payload=FROM_ALICE, **more):
        query = {"gid": self.client.gid, "trans_type": "saga", "branch_id": "01", "op": op, **more}
        return await post(self.url + path, payload, **query)

    async def submit_saga(self, to="bob", euros=3):
        steps = {"withdraw": "alice", "deposit": to}
        saga = {
            "gid": self.client.gid,
            "trans_type": "saga",
            "steps": [{"action": f"{self.url}/{do}", "compensate": f"{self.url}/undo_{do}"} for do in steps],
            "payloads": [json.dumps({"account": account, "euros": euros}) for account in steps.values()],
            "retry_interval": 1,
        }
        assert (await post(f"http://{self.client.address}/api/dtmsvr/submit", saga))[0] == 200

    async def roll_back(self):
        url = f"http://{self.client.address}/v1/transactions/{self.client.gid}/rollback"
        assert (await post(url, {}))[0] == 200

    async def transfer(self, **changes):
        order = {"id": self.client.gid, "from": "alice", "to": "bob", "euros": 3, **changes}
        return await post(f"{self.url}/transfer", order)

    @contextmanager
    def holding(self, point):
        self.database.execute("SELECT pg_advisory_lock(%s)", [point])
        try:
            yield
        finally:
            self.database.execute("SELECT pg_advisory_unlock(%s)", [point])

    def transactions(self, reason, lock=None):
        """Count the open transactions that insert rows with this reason, or those that wait for a lock."""
        sql = """SELECT wait_event FROM pg_stat_activity
                 WHERE datname = current_database() AND application_name = %s"""
        return sum(lock in (None, event) for (event,) in self.database.execute(sql, [reason]))

    async def until_ended_or_waiting(self, reason):
        """Wait until the transaction has ended, or a request waits for the barrier's row of another."""
        ended = asyncio.create_task(self.client.end())
        try:
            await until(lambda: ended.done() or self.transactions(reason, "transactionid"))
        finally:
            ended.cancel()


@pytest.fixture(scope="module")
def node_modules(tmp_path_factory):
    if not (find("node") and find("npm")):
        pytest.skip("Node.js or npm is not installed")
    directory = tmp_path_factory.mktemp("npm")
    for name in ("package.json", "package-lock.json"):
        shutil.copy(EXAMPLE / name, directory)
    options = ["--prefer-offline", "--ignore-scripts", "--no-audit", "--no-fund", "--no-update-notifier"]
    subprocess.run([find("npm"), "ci", *options], cwd=directory, check=True)
    return directory / "node_modules"


@pytest.fixture
def running_bank(node_modules, servers, client, tmp_path):
    """Runs a copy of the example on a new database. `without` is a statement to delete from its barrier."""
    server, name = servers(Postgres), f"bank_{uuid.uuid4().hex}"
    with psycopg.connect(server.url, autocommit=True) as connection:
        connection.execute(f"CREATE DATABASE {name}")
    copy = shutil.copytree(EXAMPLE, tmp_path / "bank", ignore=shutil.ignore_patterns("node_modules"))
    (copy / "node_modules").symlink_to(node_modules)
    environment = os.environ | {"PGHOST": str(server.directory), "PGUSER": "test", "PGDATABASE": name}
    environment |= {"PORT": "0", "QUORUMLOG_COORDINATOR": f"http://{client.address}"}

    @asynccontextmanager
    async def running(without=None):
        if without:
            source = (copy / "barrier.mjs").read_text("utf-8")
            assert source.count(without) == 1
            (copy / "barrier.mjs").write_text(source.replace(without, ""), "utf-8")
        process = await asyncio.create_subprocess_exec(
            *DIE_WITH_PARENT, find("node"), copy / "bank.mjs", env=environment, stdout=subprocess.PIPE
        )
        try:
            line = (await asyncio.wait_for(process.stdout.readline(), START_S_MAX)).decode()
            assert line.startswith("listening on http://127.0.0.1:")
            with psycopg.connect(server.url, dbname=name, autocommit=True) as database:
                database.execute(TRIGGERS)
                yield Bank(line.split()[-1], database, client)
        finally:
            if process.returncode is None:
                process.kill()
            await process.communicate()

    return running


@pytest.fixture
async def bank(running_bank):
    async with running_bank() as bank:
        yield bank


async def test_a_saga(bank, client):
    await bank.submit_saga()
    assert (await client.end(), bank.balances()) == ("succeed", TRANSFERRED)


@pytest.mark.parametrize("order", [{"euros": 11}, {"to": "nobody"}], ids=["first step", "second step"])
async def test_a_saga_that_is_refused(bank, client, order):
    await bank.submit_saga(**order)
    assert (await client.end(), bank.balances()) == ("failed", UNCHANGED)


async def test_duplicates_get_the_recorded_response(bank):
    for path, op, balance in (("/withdraw", "action", 7), ("/undo_withdraw", "compensate", 10)):
        assert [await bank.call(path, op) for _ in range(3)] == [(200, {"balance": balance})] * 3
        assert bank.balances() == {"alice": balance, "bob": 10}


async def test_a_refusal_stands_although_the_work_could_now_be_done(bank):
    too_much, refusal = {"account": "alice", "euros": 11}, (409, {"message": "not enough money"})
    assert await bank.call("/withdraw", "action", too_much) == refusal
    await bank.call("/deposit", "action", branch_id="02")
    assert await bank.call("/withdraw", "action", too_much) == refusal
    assert await bank.call("/undo_withdraw", "compensate", too_much) == (200, None)
    assert bank.balances() == {"alice": 13, "bob": 10}


async def test_concurrent_duplicates_wait_for_the_first(bank):
    with bank.holding(IN_COMMIT):
        calls = asyncio.gather(*(bank.call("/withdraw", "action") for _ in range(5)))
        await until(lambda: bank.transactions("action", "transactionid") == 4)
    assert await calls == [(200, {"balance": 7})] * 5
    assert bank.balances() == {"alice": 7, "bob": 10}


async def test_a_compensation_before_its_action_arrives(bank):
    assert await bank.call("/undo_withdraw", "compensate") == (200, None)
    assert await bank.call("/withdraw", "action") == (409, {"message": "too late, after compensate"})
    assert bank.balances() == UNCHANGED


async def overtake_action(bank, point):
    """Roll a saga back while its first action is held. Return its status and the balances."""
    with bank.holding(point):
        await bank.submit_saga()
        await until(lambda: bank.transactions("action", "advisory"))
        await bank.roll_back()
        await bank.until_ended_or_waiting("compensate")
    await until(lambda: not bank.transactions("action"))
    return await bank.client.end(), bank.balances()


@pytest.mark.parametrize("point", [BEFORE_INSERT, IN_COMMIT], ids=["before its insert", "in its commit"])
async def test_a_compensation_overtakes_its_running_action(bank, point):
    assert await overtake_action(bank, point) == ("failed", UNCHANGED)


async def test_money_is_lost_unless_a_compensation_inserts_the_row_of_its_action(running_bank):
    async with running_bank(without=COMPENSATION_RULE) as bank:
        assert await overtake_action(bank, IN_COMMIT) == ("failed", MONEY_LOST)


async def test_a_message_is_sent_once(bank, client):
    assert await asyncio.gather(*(bank.transfer() for _ in range(3))) == [(200, None)] * 3
    assert (await client.end(), bank.balances()) == ("succeed", TRANSFERRED)
    assert (await bank.transfer(), bank.balances()) == ((200, None), TRANSFERRED)


@pytest.mark.parametrize("change", [{"euros": 4}, {"from": "bob"}], ids=["amount", "payer"])
async def test_another_transfer_with_the_same_id_is_not_reported_as_done(bank, client, change):
    await bank.transfer()
    assert await bank.transfer(**change) == (409, {"message": "the id belongs to another transaction"})
    assert (await client.end(), bank.balances()) == ("succeed", TRANSFERRED)


@pytest.mark.parametrize(
    ("order", "reason"), [({"euros": 11}, "not enough money"), ({"to": "nobody"}, "no such account")]
)
async def test_a_sender_that_refuses(bank, client, order, reason):
    assert await bank.transfer(**order) == (409, {"message": reason})
    assert (await client.end(), bank.balances()) == ("failed", UNCHANGED)
    assert await bank.transfer(**order) == (409, {"message": "the message has already failed"})


async def test_a_stopped_transfer_is_not_reported_as_refused(bank, client):
    with bank.holding(IN_COMMIT):
        transfer = asyncio.create_task(bank.transfer())
        await until(lambda: bank.transactions("msg", "advisory"))
        assert (await post(f"http://{client.address}/v1/transactions/{client.gid}/stop", {}))[0] == 200
    await transfer
    order = {"id": client.gid, "from": "alice", "to": "bob", "euros": 3}
    async with aiohttp.request("POST", f"{bank.url}/transfer", json=order) as response:
        assert (response.status, bank.balances()) == (502, MONEY_LOST)


async def overtake_sender(bank, point):
    """Hold a sender until the coordinator checks back. Return the status of the sender's response, that of
    the message, and the balances."""
    with bank.holding(point):
        transfer = asyncio.create_task(bank.transfer())
        await until(lambda: bank.transactions("msg", "advisory"))
        await bank.until_ended_or_waiting("rollback")
    status, _ = await transfer
    return status, await bank.client.end(), bank.balances()


async def test_a_check_back_waits_for_a_slow_commit(bank):
    assert await overtake_sender(bank, IN_COMMIT) == (200, "succeed", TRANSFERRED)


async def test_a_check_back_blocks_a_late_sender(bank):
    assert await overtake_sender(bank, BEFORE_INSERT) == (409, "failed", UNCHANGED)


@pytest.mark.parametrize("point", [BEFORE_INSERT, IN_COMMIT], ids=["late sender", "slow commit"])
async def test_money_is_lost_unless_a_check_back_inserts_the_row_of_the_sender(running_bank, point):
    async with running_bank(without=CHECK_BACK_RULE) as bank:
        assert await overtake_sender(bank, point) == (200, "failed", MONEY_LOST)


async def test_a_check_back_confirms_a_commit(bank, client):
    await bank.transfer()
    query = {"gid": client.gid, "trans_type": "msg", "branch_id": "00", "op": "msg"}
    async with aiohttp.request("GET", f"{bank.url}/check_back", params=query) as response:
        assert response.status == 200


async def test_a_lost_connection_is_no_refusal(bank):
    with bank.holding(IN_COMMIT):
        call = asyncio.create_task(bank.call("/withdraw", "action"))
        await until(lambda: bank.transactions("action", "advisory"))
        bank.database.execute("""SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity
                                 WHERE datname = current_database() AND application_name = 'action'""")
    assert (await call, bank.balances()) == ((200, {"balance": 7}), {"alice": 7, "bob": 10})


async def test_an_action_that_was_done_by_hand_is_compensated_once(bank):
    for _ in range(2):
        assert await bank.call("/undo_withdraw", "compensate", action_done=1) == (200, {"balance": 13})
    assert (await bank.call("/withdraw", "action"))[0] == 409


async def test_a_compensation_without_a_record_of_its_action_asks(bank):
    async def compensate(branch_id, told):
        told = {"branch_id": branch_id, "action_done": 1, "quorumlog_no_record": told}
        return await bank.call("/undo_withdraw", "compensate", **told)

    too_much = {"account": "alice", "euros": 11}
    assert (await bank.call("/withdraw", "action", too_much, branch_id="refused"))[0] == 409
    assert await compensate("refused", "ask") == await compensate("lost", "skip-01") == (200, None)
    assert await compensate("elsewhere", "ask") == (409, {"message": "unrecorded action (question 01)"})
    assert bank.balances() == UNCHANGED
    assert await compensate("elsewhere", "run-01") == (200, {"balance": 13})


async def test_bad_requests_change_nothing(bank):
    payloads = [None, {"euros": 3}, {"account": "a\0", "euros": 3}]
    payloads += [{"account": "alice", "euros": euros} for euros in (-3, 0.5, "3")]
    for number, payload in enumerate(payloads):
        assert (await bank.call("/withdraw", "action", payload, branch_id=number))[0] == 409
    assert (await bank.call("/undo_withdraw", "cancel"))[0] == 400
    assert (await bank.call("/withdraw", "action", gid="g" * 129))[0] == 400
    assert (await bank.call("/withdraw", "action", "x" * 100_000, branch_id="long"))[0] == 409
    assert (await post(f"{bank.url}/withdraw", FROM_ALICE))[0] == 400
    no_record = {"message": "the barrier has no record of this action"}
    assert await bank.call("/withdraw", "action", action_done=1) == (409, no_record)
    assert bank.balances() == UNCHANGED
