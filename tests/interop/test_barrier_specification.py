"""The barrier that the manual specifies for other languages works, and agrees with the library's."""

import asyncio
import json
import re
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, nullcontext
from itertools import product

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from quorumlog import Refused, answer_call
from quorumlog._protocol.missing_records import answer_to, question_in
from quorumlog.tables import ddl
from tests.interop.specified_barrier import MYSQL_OPTIONS, PAGE, TABLE, SpecifiedBarrier
from tests.support.servers import KINDS, Postgres

JSON_BLOCKS = re.findall(r"```json\n(.*?)```", PAGE, re.DOTALL)


class Service:
    """Its ledger has a row for each piece of work that is committed."""

    def __init__(self, server):
        self.server, self.barrier, self.gid = server, SpecifiedBarrier(server), uuid.uuid4().hex
        server.execute("CREATE TABLE IF NOT EXISTS specified_ledger (gid text, what text)")

    def query(self, trans_type, op, branch_id="01"):
        return {"gid": self.gid, "trans_type": trans_type, "branch_id": branch_id, "op": op}

    def work(self, what, then=lambda: None):
        def book(cursor, payload=None):
            cursor.execute("INSERT INTO specified_ledger VALUES (%s, %s)", [self.gid, what])
            then()
            return {"did": what}

        return book

    def library(self, query, work):
        status, body, _ = answer_call(self.server.connect, work, query, b"{}")
        return status, json.loads(body)

    def ledger(self):
        rows = self.server.execute(f"SELECT what FROM specified_ledger WHERE gid = '{self.gid}' ORDER BY 1")  # noqa: S608
        return [what for (what,) in rows]

    def overtake(self, slow, fast):
        """Call `slow` with a function for its work, which starts `fast` and returns once that waits for a
        lock or has ended. Return the result of `slow`, and the future of `fast`."""
        waiting = "SELECT 1 FROM information_schema.innodb_trx WHERE trx_state = 'LOCK WAIT'"
        if isinstance(self.server, Postgres):
            waiting = "SELECT 1 FROM pg_locks WHERE NOT granted"
        futures = []

        def meanwhile():
            futures.append(pool.submit(fast))
            while not futures[0].done() and not self.server.execute(waiting):
                time.sleep(0.15)  # InnoDB refreshes that table only if nobody has read it for 0.1 s

        with ThreadPoolExecutor() as pool:
            return slow(meanwhile), futures[0]


@pytest.fixture(params=[pytest.param(kind, marks=pytest.mark.slow) for kind in KINDS])
def service(request, servers):
    return Service(servers(KINDS[request.param]))


def refuse():
    raise Refused("sold out")


def test_the_table_is_that_of_the_library():
    assert ddl("postgresql", "dtm_barrier") == [TABLE]
    assert ddl("mysql", "dtm_barrier") == [f"{TABLE} {MYSQL_OPTIONS}"]


@pytest.mark.parametrize(
    ("trans_type", "calls"),
    [
        ("saga", "action action! action? compensate compensate! compensate?"),
        ("tcc", "try try! confirm cancel"),
        ("msg", "action action!"),
        ("saga", "then then! then?"),
    ],
)
def test_any_three_calls_are_answered_as_by_the_library(service, trans_type, calls):
    """With `!` the work refuses, and with `?` the call says that the action is done."""

    def story(handle, sequence):
        service.gid, responses = uuid.uuid4().hex, []
        for call in sequence:
            query = service.query(trans_type, call.strip("!?")) | {"action_done": str(call.count("?"))}
            status, content = handle(query, service.work(call, refuse) if "!" in call else service.work(call))
            responses.append((status, content["message"].partition(":")[0] if status == 409 else content))
        return responses, service.ledger()

    for sequence in product(calls.split(), repeat=3):
        if sequence[0] != "confirm" or "try" not in " ".join(sequence):  # no try follows its confirm
            assert story(service.barrier.call, sequence) == story(service.library, sequence), sequence


@pytest.mark.parametrize("answer", ["run", "skip"])
@pytest.mark.parametrize("before", ["nothing", "action", "refusal"])
def test_a_question_is_asked_and_answered_as_by_the_library(service, before, answer):
    def story(handle):
        service.gid, told, responses = uuid.uuid4().hex, "ask", []
        if before != "nothing":
            handle(
                service.query("saga", "action"),
                service.work("action", refuse if before == "refusal" else int),
            )
        for _ in range(3):
            query = service.query("saga", "compensate") | {"action_done": "1", "quorumlog_no_record": told}
            status, content = handle(query, service.work("compensate"))
            if status == 409:
                told, content = answer_to(question_in(content["message"]), answer), None
            responses.append((status, content))
        return responses, service.ledger()

    responses, ledger = story(service.barrier.call)
    assert (responses, ledger) == story(service.library)
    assert (responses[0][0], responses[-1][0]) == (409 if before == "nothing" else 200, 200)


@pytest.mark.parametrize(
    ("trans_type", "first", "second", "ledger"),
    [
        ("saga", "action", "action", ["action"]),
        ("saga", "action", "compensate", ["action", "compensate"]),
        ("tcc", "try", "cancel", ["cancel", "try"]),
    ],
)
def test_a_call_waits_for_one_that_has_not_committed(service, trans_type, first, second, ledger):
    call = service.barrier.call
    slow, fast = service.overtake(
        lambda meanwhile: call(service.query(trans_type, first), service.work(first, meanwhile)),
        lambda: call(service.query(trans_type, second), service.work(second)),
    )
    assert (slow, fast.result(), service.ledger()) == ((200, {"did": first}), (200, {"did": second}), ledger)


def test_a_check_back_waits_for_a_slow_sender(service):
    has_committed, check_back = service.overtake(
        lambda meanwhile: service.barrier.commit_locally(service.gid, service.work("order", meanwhile)),
        lambda: service.barrier.check_back(service.query("msg", "msg", "00")),
    )
    assert (has_committed, check_back.result()) == (True, (200, None))
    assert service.barrier.commit_locally(service.gid, service.work("again"))
    assert service.ledger() == ["order"]


def test_a_check_back_blocks_a_late_sender(service):
    assert service.barrier.check_back(service.query("msg", "msg", "00"))[0] == 409
    assert not service.barrier.commit_locally(service.gid, service.work("order"))
    assert service.ledger() == []


@pytest.mark.parametrize(
    ("calls", "responses", "ledger"),
    [
        ("action commit commit action rollback", [200, 200, 200, "too late", "conflicting decision"], ["xa"]),
        ("action rollback rollback action commit", [200, 200, 200, "too late", "conflicting decision"], []),
        ("rollback action", [200, "too late"], []),
        ("commit action rollback", ["lost branch", "too late", 200], []),
    ],
)
def test_an_xa_branch_is_decided_once(service, calls, responses, ledger):
    def call(op):
        query, barrier = service.query("xa", op), service.barrier
        status, body = barrier.prepare(query, service.work("xa")) if op == "action" else barrier.decide(query)
        return body["message"] if status == 409 else status

    assert [call(op) for op in calls.split()] == responses
    assert (service.ledger(), service.server.prepared()) == (ledger, [])


def test_a_decision_need_not_wait_until_the_server_notices_a_closed_connection(service, monkeypatch):
    with ExitStack() as connections:

        def closing_later(connection):
            return nullcontext(connections.enter_context(closing(connection)))

        monkeypatch.setattr("tests.interop.specified_barrier.closing", closing_later)
        service.barrier.prepare(service.query("xa", "action"), service.work("xa"))
        assert service.barrier.decide(service.query("xa", "commit")) == (200, None)
    assert (service.ledger(), service.server.prepared()) == (["xa"], [])


def test_a_rollback_that_overtakes_the_first_phase_fails_and_its_retry_succeeds(service):
    barrier = service.barrier
    _, rollback = service.overtake(
        lambda meanwhile: barrier.prepare(service.query("xa", "action"), service.work("xa", meanwhile)),
        lambda: barrier.decide(service.query("xa", "rollback")),
    )
    assert "timeout" in str(rollback.exception())
    assert barrier.decide(service.query("xa", "rollback")) == (200, None)
    assert (service.ledger(), service.server.prepared()) == ([], [])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("trans_type", "decision", "status", "ledger"),
    [
        ("msg", "submit", "succeed", ["action", "order"]),
        ("msg", "", "succeed", ["action", "order"]),
        ("tcc", "submit", "succeed", ["confirm", "try"]),
        ("tcc", "abort", "failed", ["cancel", "try"]),
        ("xa", "submit", "succeed", ["xa"]),
        ("xa", "abort", "failed", []),
    ],
)
async def test_the_requests_on_the_page_run_a_transaction(
    servers, client, trans_type, decision, status, ledger
):
    service = Service(servers(Postgres))
    barrier, service.gid = service.barrier, client.gid

    async def handle(request):
        query = dict(request.query)
        by_path = {"/check_back": barrier.check_back, "/decide": barrier.decide}
        answer = by_path.get(request.path, lambda query: barrier.call(query, service.work(query["op"])))
        code, content = await asyncio.to_thread(answer, query)
        return web.json_response(content, status=code)

    async def send(name, body):
        async with http.post(f"http://{client.address}/api/dtmsvr/{name}", json=body) as response:
            assert response.status == 200, await response.text()

    app = web.Application()
    app.router.add_route("*", "/{name}", handle)
    async with TestServer(app) as server, aiohttp.ClientSession() as http:
        [text] = [block for block in JSON_BLOCKS if json.loads(block)["trans_type"] == trans_type]
        shown = json.loads(re.sub(r"http://\w+/", str(server.make_url("/")), text)) | {"gid": client.gid}
        if trans_type == "msg":
            body = shown if decision else shown | {"timeout_to_fail": 1}
            assert barrier.commit_locally(client.gid, service.work("order"))  # before the check-back can come
            await send("prepare", body)
        else:
            await send("prepare", body := {"gid": client.gid, "trans_type": trans_type})
            await send("registerBranch", shown)
            if trans_type == "tcc":
                barrier.call(service.query("tcc", "try"), service.work("try"))
            else:
                barrier.prepare(service.query("xa", "action"), service.work("xa"))
        if decision:
            await send(decision, body)
        assert ((await client.end()).strip(), service.ledger()) == (status, ledger)
