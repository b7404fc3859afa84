"""A coordinator whose answers to the /v1/ API come from the tests."""

import asyncio
import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict, replace
from typing import Any

from aiohttp import web

from coordinator import page
from coordinator.cluster import Cluster, Member

NOW = "Sun, 20 Dec 2026 03:12:00 GMT"
"""The time on the clock of the fake."""

EPOCH = 1_766_199_999_123


CHANGES = ("retry", "rollback", "stop", "skip", "done", "redirect", "send", "rerun")


def at(minute: int, second: int = 0, ms: int = 0) -> str:
    return f"2026-12-20T03:{minute:02}:{second:02}.{ms:03}Z"


def call(branch: str, op: str, url: str, **fields: Any) -> dict[str, Any]:
    made = {
        "branch": branch,
        "op": op,
        "url": url,
        "status": "prepared",
        "attempts": 0,
        "failures": 0,
        "running": False,
        "last_result": None,
        "next_attempt": None,
        "ended": None,
    }
    return made | fields


def attempt(number: int, branch: str, op: str, started: str, result: str, **fields: Any) -> dict[str, Any]:
    made = {
        "number": number,
        "branch": branch,
        "op": op,
        "node": "n1",
        "epoch": EPOCH,
        "started": started,
        "duration_ms": 12,
        "result": result,
        "status_code": None,
        "detail": "",
        "next_attempt": None,
    }
    return made | fields


FAILING = {
    "is_open": False,
    "limit": 1,
    "failures": 17,
    "waiting": 40,
    "reason": "HTTP 404: no such page",
    "failing_since": at(5),
    "paused_until": at(12, 12),
}


def participant(address: str, **fields: Any) -> dict[str, Any]:
    made = {
        "address": address,
        "is_open": True,
        "running": 0,
        "limit": 64,
        "failures": 0,
        "waiting": 0,
        "reason": "",
        "failing_since": None,
        "paused_until": None,
    }
    return made | fields


def step(name: str, state: str, attempts: int, url: str, *, can_repair: bool = False) -> dict[str, Any]:
    return {"name": name, "state": state, "attempts": attempts, "url": url, "can_repair": can_repair}


def explanation(status: str = "running", **fields: Any) -> dict[str, Any]:
    texts = ("progress", "failure", "what_to_do", "committed", "no_rollback")
    lists = {name: [] for name in ("steps", "compensations", "left_standing", "warnings")}
    made = {"status": status, "next": "continues now", "next_time": None, "who_acts": "nobody"}
    return dict.fromkeys(texts, "") | lists | made | fields


REPAIR = {
    "who_acts": "whoever runs http://127.0.0.1:8082",
    "what_to_do": "Repair http://127.0.0.1:8082. Once it works, a retry skips the backoff.",
}
ABORTING = explanation(
    "being rolled back",
    no_rollback="it is being rolled back already",
    left_standing=[step("01/action", "done", 1, "http://127.0.0.1:8081/pay")],
)


def transaction(gid: str, **fields: Any) -> dict[str, Any]:
    made = {
        "gid": gid,
        "type": "saga",
        "status": "submitted",
        "explanation": explanation(),
        "stage": "",
        "attention": "",
        "is_held": False,
        "is_blocked": False,
        "failing_step": None,
        "actions": ["retry", "rollback", "stop"],
        "payloads": [],
        "waits_for": None,
        "tags": [],
        "created": at(7),
        "updated": at(7),
        "finished": None,
        "rollback_reason": "",
        "stopped": False,
        "irreversible": "",
        "attempts": 0,
        "next_attempt": None,
        "calls": [],
        "timeline": [],
    }
    return made | fields


def waiting_saga(gid: str = "order-4712") -> dict[str, Any]:
    """Return a saga that was never called, because its participant has been failing for long."""
    url = "http://127.0.0.1:8082/ship"
    return transaction(
        gid,
        is_blocked=True,
        attention=f"{url} has been failing for 7 minutes: HTTP 404: no such page",
        waits_for=participant(url, **FAILING),
        explanation=explanation(
            "needs attention",
            progress="0 of 1 steps done",
            next="continues when the participant recovers; its circuit breaker allows a probe",
            next_time=at(12, 12),
            steps=[step("01/action", "not called yet", 0, url)],
            **REPAIR,
        ),
        next_attempt=at(7),
        calls=[call("01", "compensate", "http://127.0.0.1:8082/return"), call("01", "action", url)],
    )


def stuck_saga(gid: str = "order-4711") -> dict[str, Any]:
    """Return a saga whose second step fails, with two executors in its timeline."""
    bank, shop = "http://127.0.0.1:8081", "http://127.0.0.1:8082"
    paid = step("01/action", "done", 1, f"{bank}/pay")
    return transaction(
        gid,
        explanation=explanation(
            "needs attention",
            progress="1 of 2 steps done",
            next="retries 02/action",
            next_time=at(12, 48),
            steps=[paid, step("02/action", "timeout, 6 in a row", 6, f"{shop}/ship", can_repair=True)],
            compensations=[
                step("02/compensate", "not called yet", 0, f"{shop}/return"),
                step("01/compensate", "not called yet", 0, f"{bank}/refund"),
            ],
            left_standing=[paid, step("02/action", "called, perhaps done", 6, f"{shop}/ship")],
            **REPAIR,
        ),
        attention="02/action: 6 failures in a row, the last one: timeout",
        actions=["retry", "done", "redirect", "skip", "rollback", "stop"],
        tags=["customer=7"],
        attempts=7,
        next_attempt=at(12, 48),
        calls=[
            call("01", "compensate", f"{bank}/refund"),
            call(
                "01", "action", f"{bank}/pay", status="succeed", attempts=1, last_result="done", ended=at(7)
            ),
            call("02", "compensate", f"{shop}/return"),
            call(
                "02",
                "action",
                f"{shop}/ship",
                attempts=6,
                failures=6,
                last_result="timeout",
                next_attempt=at(12, 48),
            ),
        ],
        timeline=[
            attempt(1, "01", "action", at(7, 0, 5), "done", status_code=200),
            attempt(2, "02", "action", at(7, 0, 20), "timeout", duration_ms=3000),
            attempt(
                3,
                "02",
                "action",
                at(9),
                "bad answer",
                node="n2",
                epoch=EPOCH + 1,
                status_code=503,
                detail="HTTP 503: down for maintenance",
            ),
            attempt(
                4, "", "retry", at(10), "done", node="n3", epoch=0, duration_ms=0, detail="by night shift"
            ),
        ],
    )


def story(gid: str, **fields: Any) -> dict[str, Any]:
    empty = {name: [] for name in ("failures", "waits", "children", "unreceived", "steps")}
    totals = {name: 0 for name in ("children_total", "unreceived_total", "steps_offset", "steps_total")}
    unknown = dict.fromkeys(("function", "arguments", "progress", "result", "generation", "parent"))
    return {"gid": gid, "values_hidden": False, **unknown, **empty, **totals} | fields


def schedule(name: str, **fields: Any) -> dict[str, Any]:
    made = {
        "name": name,
        "service": "shop",
        "workflow": "report",
        "cron": "30 3 * * *",
        "zone": "Europe/Berlin",
        "missed": "last",
        "next": at(30),
        "paused_by": "",
    }
    return made | fields


def cluster_status(**fields: Any) -> dict[str, Any]:
    made = {
        "node": "n1",
        "version": "0.1.0",
        "is_paused": False,
        "executor": {"node": "n2", "epoch": EPOCH + 1},
        "executors": ["n2"],
        "unfinished": 12,
        "attention": 1,
        "participants": [
            participant("http://127.0.0.1:8082/ship", **FAILING),
            participant("http://127.0.0.1:8081", running=3),
        ],
    }
    return made | fields


def member(name: str, **fields: Any) -> Member:
    urls = [f"http://{name}.example:36789"]
    healthy = Member(name=name, role="voter", is_reachable=True, lag_entries=0, coordinator_urls=urls)
    return replace(healthy, **fields)


HEALTHY = Cluster(
    node="n1",
    leader="n2",
    term=3,
    commit_index=1200,
    members=[member("n1"), member("n2", role="leader"), member("n3")],
)


class FakeCoordinator:
    """Serves in a separate thread, so that tests may block."""

    def __init__(self, *, token: str = "") -> None:
        self.transactions: dict[str, dict[str, Any]] = {}
        self.status = cluster_status()
        self.cluster = HEALTHY
        self.schedules: dict[str, dict[str, Any]] = {}
        self.requests: list[tuple[str, str]] = []
        """The method and the path with its query, in order."""
        self.failures: dict[str, tuple[int, dict[str, Any]]] = {}
        """Path -> the status and the body that replace the normal answer."""
        self.stories: dict[str, dict[str, Any]] = {}
        self.ack: dict[str, Any] = {}
        """What the answer to a change says of the ack policy."""
        self._may_change = asyncio.Event()
        self._may_change.set()
        self.next_cursor = ""
        self.export_breaks = False
        """Whether the export breaks after its first line."""
        self._token = token
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever)
        self.url = ""

    def add(self, *transactions: dict[str, Any]) -> None:
        self.transactions |= {transaction["gid"]: transaction for transaction in transactions}

    @contextmanager
    def holding_changes(self) -> Iterator[None]:
        """Answer no change of a transaction until the block ends."""
        self._loop.call_soon_threadsafe(self._may_change.clear)
        try:
            yield
        finally:
            self._loop.call_soon_threadsafe(self._may_change.set)

    def __enter__(self) -> FakeCoordinator:
        self._thread.start()
        asyncio.run_coroutine_threadsafe(self._start(), self._loop).result()
        return self

    def __exit__(self, *_: object) -> None:
        asyncio.run_coroutine_threadsafe(self._runner.cleanup(), self._loop).result()
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    async def _start(self) -> None:
        app = web.Application(middlewares=[self._guard])
        app.add_routes(
            [
                web.get("/v1/transactions", self._list),
                web.get("/v1/transactions/{gid}", self._show),
                web.post(f"/v1/transactions/{{gid}}/{{change:{'|'.join(CHANGES)}}}", self._change),
                web.get("/v1/schedules", self._schedules),
                web.post("/v1/schedules/{name}/{change}", self._schedules),
                web.post("/v1/resume", self._resume),
                web.get("/v1/ready", self._ready),
                web.get("/v1/status", self._status),
                web.get("/v1/transactions/{gid}/story", self._story),
                web.get("/v1/causes", self._causes),
                web.get("/v1/functions", self._functions),
                web.get("/v1/cluster", self._cluster),
                web.get("/v1/export", self._export),
            ]
        )
        for path, file in page.files().items():
            app.router.add_get(path, _serving(file))
        self._runner = web.AppRunner(app)
        await self._runner.setup()
        site = web.TCPSite(self._runner, "127.0.0.1", 0)
        await site.start()
        self.url = f"http://127.0.0.1:{self._runner.addresses[0][1]}"

    @web.middleware
    async def _guard(self, request: web.Request, handler: Any) -> web.StreamResponse:
        if not request.path.startswith("/v1/"):
            return await handler(request)  # the page itself needs no token
        self.requests.append((request.method, request.path_qs))
        if self._token and request.headers.get("Authorization") != f"Bearer {self._token}":
            return _json({"error": "a token is needed", "applied": "no", "retry": False}, 401)
        if request.path in self.failures:
            status, body = self.failures[request.path]
            return _json(body, status)
        return await handler(request)

    async def _ready(self, request: web.Request) -> web.Response:
        return _json({"ready": True})

    async def _list(self, request: web.Request) -> web.Response:
        return _json({"transactions": self._found(request), "next_cursor": self.next_cursor})

    def _found(self, request: web.Request) -> list[dict[str, Any]]:
        wanted = request.query
        return [
            {name: value for name, value in each.items() if name not in ("calls", "timeline")}
            for each in self.transactions.values()
            if ("id" not in wanted or each["gid"] in wanted.getall("id"))
            and each["gid"].startswith(wanted.get("id_prefix", ""))
            and wanted.get("status", each["status"]) in (each["status"], each["explanation"]["status"])
            and wanted.get("type", each["type"]) == each["type"]
            and ("tag" not in wanted or wanted["tag"] in each["tags"])
            and ("attention" not in wanted or each["attention"])
            and ("stuck" not in wanted or not each["finished"])
        ]

    async def _show(self, request: web.Request) -> web.Response:
        return self._answer(request.match_info["gid"])

    def _answer(self, gid: str) -> web.Response:
        if gid not in self.transactions:
            return _json({"error": f"there is no transaction {gid}", "applied": "no", "retry": False}, 404)
        return _json(self.transactions[gid])

    async def _change(self, request: web.Request) -> web.Response:
        gid = request.match_info["gid"]
        if "dry_run" in request.query:
            return _json({"gid": gid, "effects": ["It would work."]})
        await self._may_change.wait()
        if gid in self.transactions and request.match_info["change"] == "rollback":
            self.transactions[gid] |= {"status": "aborting", "attention": "", "explanation": ABORTING}
            self.transactions[gid]["actions"] = ["retry", "stop"]
        if gid in self.transactions and request.match_info["change"] == "stop":
            self.transactions[gid] |= {
                "status": "failed",
                "stopped": True,
                "actions": [],
                "explanation": explanation("stopped", progress="an operator stopped it"),
                "attention": "",
                "next_attempt": None,
                "finished": at(12),
            }
        more = {"is_retried": True} if request.match_info["change"] == "retry" else {}
        more |= {"ack": self.ack} if self.ack else {}
        return _json(self.transactions[gid] | more) if gid in self.transactions else self._answer(gid)

    async def _schedules(self, request: web.Request) -> web.Response:
        name, change = request.match_info.get("name", ""), request.match_info.get("change")
        if change == "remove":
            del self.schedules[name]
        elif change:
            is_paused = change == "pause"
            self.schedules[name] |= {"next": None if is_paused else at(30), "paused_by": "ada" * is_paused}
        return _json({"schedules": [*self.schedules.values()]})

    async def _resume(self, request: web.Request) -> web.Response:
        self.status["is_paused"] = False
        return _json(self.status)

    async def _status(self, request: web.Request) -> web.Response:
        return _json(self.status)

    async def _story(self, request: web.Request) -> web.Response:
        gid = request.match_info["gid"]
        return _json(self.stories.get(gid) or story(gid))

    async def _causes(self, request: web.Request) -> web.Response:
        stuck = [each for each in self.transactions.values() if each["attention"]]
        causes = [
            {"cause": gid, "kind": "participant", "count": 1, "since": at(5), "summary": "1 saga is stuck"}
            | {"example": gid, "reason": each["attention"]}
            for each in stuck
            if (gid := each["gid"])
        ]
        return _json({"causes": causes, "more": bool(self.next_cursor), "is_complete": True})

    async def _functions(self, request: web.Request) -> web.Response:
        return _json({"functions": [], "more": False})

    async def _cluster(self, request: web.Request) -> web.Response:
        return _json(asdict(self.cluster))

    async def _export(self, request: web.Request) -> web.StreamResponse:
        response = web.StreamResponse(headers={"Content-Type": "application/x-ndjson", "Date": NOW})
        await response.prepare(request)
        for each in self._found(request):
            line = json.dumps(self.transactions[each["gid"]], ensure_ascii=False)
            await response.write(line.encode() + b"\n")
            if self.export_breaks:
                assert request.transport
                request.transport.close()
                break
        return response


def _serving(file: page.File) -> Any:
    async def serve(_: web.Request) -> web.Response:
        return web.Response(body=file.body, headers={"Content-Type": file.media_type, **page.HEADERS})

    return serve


def _json(body: Any, status: int = 200) -> web.Response:
    # Users' text is sent unchanged, so the client must make it safe for a terminal.
    text = json.dumps(body, ensure_ascii=False)
    return web.Response(text=text, status=status, content_type="application/json", headers={"Date": NOW})
