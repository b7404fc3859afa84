"""The API that DTM's admin pages and operators use: search, intervene, manage topics."""

import time
from contextlib import suppress
from typing import Final

from coordinator.api import bodies, views
from coordinator.api.access import Role
from coordinator.api.answers import SUCCESS, dtm_answer
from coordinator.api.dtm import BASE
from coordinator.api.messages import Request, Response
from coordinator.api.params import Params
from coordinator.api.routes import Route, Rule
from coordinator.api.searches import STATUSES, accepts_short_pages, find_unfinished
from coordinator.coordinator import Coordinator
from coordinator.errors import BadRequest, Conflict
from coordinator.participants.protocol import check_query
from coordinator.storage.queries import Query
from coordinator.storage.topics import Topic
from coordinator.transaction import Transaction
from coordinator.workflows.inspection import for_operators, is_hidden
from quorumlog._protocol.stored_text import take_shape
from quorumlog._text.words import plain

PAGE_MAX: Final = 1_000
TIME_MAX: Final = 10**15
"""Unix time in milliseconds: about 30,000 years."""
RESET_S: Final = 105
"""DTM's `resetCronTime` skips transactions due sooner than this, which is three times its default timeout."""

TOPIC_CHARACTERS_MAX: Final = 128
REMARK_CHARACTERS_MAX: Final = 1_024


class Admin:
    def __init__(self, coordinator: Coordinator, check_url: bodies.CheckUrl, version: str) -> None:
        self._coordinator = coordinator
        self._check_url = check_url
        self._version = version

    def routes(self) -> list[Route]:
        read, operate = Role.READ, Role.OPERATE
        return [
            Route("GET", "/api/ping", None, Rule.NO_SERVICE, self.ping),
            Route("GET", f"{BASE}/version", None, Rule.NO_SERVICE, self.version),
            Route("GET", f"{BASE}/query", read, Rule.IN_HANDLER, self.query),
            Route("GET", f"{BASE}/all", read, Rule.IN_HANDLER, self.all),
            Route("POST", f"{BASE}/forceStop", operate, Rule.GID_IN_BODY, self.force_stop),
            Route("POST", f"{BASE}/resetNextCronTime", operate, Rule.GID_IN_BODY, self.reset_next_cron_time),
            Route("GET", f"{BASE}/resetCronTime", operate, Rule.IN_HANDLER, self.reset_cron_time),
            Route("GET", f"{BASE}/subscribe", operate, Rule.WHOLE_CLUSTER, self.subscribe),
            Route("GET", f"{BASE}/unsubscribe", operate, Rule.WHOLE_CLUSTER, self.unsubscribe),
            Route("DELETE", f"{BASE}/topic/{{topic}}", operate, Rule.WHOLE_CLUSTER, self.delete_topic),
            Route("GET", f"{BASE}/scanKV", read, Rule.WHOLE_CLUSTER, self.scan_kv),
            Route("GET", f"{BASE}/queryKV", read, Rule.WHOLE_CLUSTER, self.query_kv),
        ]

    async def ping(self, request: Request) -> Response:
        return dtm_answer({"msg": "pong"})

    async def version(self, request: Request) -> Response:
        return dtm_answer({"version": self._version})

    # --- searching ------------------------------------------------------------------------------------------

    async def query(self, request: Request) -> Response:
        gid = Params(request).text("gid")
        if not gid:
            raise BadRequest("no gid specified")
        transaction = await self._coordinator.get(gid)
        if transaction is None:
            return dtm_answer({"transaction": None, "branches": []})
        request.scope.check(transaction)
        view = await self._view(transaction)
        if await is_hidden(self._coordinator.workflows, transaction):
            branches = []
        elif transaction.model == "workflow":
            result, steps = await self._coordinator.workflows.dtm.progress(transaction)
            view |= {"result": take_shape(result)[0]} if result else {}
            branches = views.dtm_steps(transaction, steps)
        else:
            branches = views.dtm_branches(transaction)
        return dtm_answer({"transaction": view, "branches": branches})

    async def all(self, request: Request) -> Response:
        params = Params(request)
        query = Query(
            gids=params.texts("gid"),
            status=params.choice("status", STATUSES),
            model=params.text("transType"),
            since_unix_ms=params.number("createTimeStart", 0, largest=TIME_MAX),
            until_unix_ms=params.number("createTimeEnd", 0, largest=TIME_MAX),
            limit=params.limit(100, PAGE_MAX),
            cursor=params.text("position"),
            scope=request.scope,
            is_bounded=accepts_short_pages(request),
        )
        page = await self._coordinator.find(query)
        found = [await self._view(transaction) for transaction in page.transactions]
        return dtm_answer({"transactions": found, "next_position": page.next_cursor})

    async def _view(self, transaction: Transaction) -> views.Json:
        shown = await for_operators(self._coordinator.workflows, transaction)
        return views.dtm_transaction(shown, self._coordinator.unix_ms(transaction.due))

    # --- intervening ----------------------------------------------------------------------------------------

    async def force_stop(self, request: Request) -> Response:
        await self._coordinator.stop(bodies.read_gid(bodies.read_body(request)), request.caller)
        return SUCCESS

    async def reset_next_cron_time(self, request: Request) -> Response:
        await self._coordinator.retry(bodies.read_gid(bodies.read_body(request)), request.caller)
        return SUCCESS

    async def reset_cron_time(self, request: Request) -> Response:
        """Immediately retry the transactions that are in a long backoff. Intended for use after an outage."""
        params = Params(request)
        limit = params.limit(100, PAGE_MAX)
        latest = time.time_ns() // 1_000_000 + params.number("timeout", RESET_S, largest=TIME_MAX) * 1000
        count = 0
        async for transaction in find_unfinished(self._coordinator, request.scope):
            if self._coordinator.unix_ms(transaction.due) <= latest:
                continue
            if count == limit:
                return dtm_answer({"has_remaining": True, "succeed_count": count})
            with suppress(Conflict):  # it has just finished
                await self._coordinator.retry(transaction.gid, request.caller)
                count += 1
        return dtm_answer({"has_remaining": False, "succeed_count": count})

    # --- topics ---------------------------------------------------------------------------------------------

    async def subscribe(self, request: Request) -> Response:
        params = Params(request)
        topic, url, remark = _topic(params.text("topic")), _url(params), params.text("remark")
        if len(remark) > REMARK_CHARACTERS_MAX:
            raise BadRequest(f"remark is longer than {REMARK_CHARACTERS_MAX} characters")
        try:
            self._check_url(url)
            check_query(url, {"gid": "", "trans_type": "msg", "branch_id": "", "op": "action"})
        except ValueError as error:
            raise BadRequest(f"url: {error}") from None
        await self._coordinator.add_topic_url(topic, url, remark)
        return SUCCESS

    async def unsubscribe(self, request: Request) -> Response:
        params = Params(request)
        await self._coordinator.remove_topic_url(_topic(params.text("topic")), _url(params))
        return SUCCESS

    async def delete_topic(self, request: Request) -> Response:
        await self._coordinator.remove_topic(request.path_params["topic"])
        return SUCCESS

    async def scan_kv(self, request: Request) -> Response:
        """List DTM's key-value records of a category. Topics are the only category."""
        params = Params(request)
        limit = params.limit(100, PAGE_MAX)
        topics = [topic for topic in await self._topics(params) if topic.name > params.text("position")]
        position = topics[limit - 1].name if len(topics) > limit else ""
        return dtm_answer({"kv": list(map(views.dtm_topic, topics[:limit])), "next_position": position})

    async def query_kv(self, request: Request) -> Response:
        params = Params(request)
        found = [topic for topic in await self._topics(params) if topic.name == params.text("key")]
        return dtm_answer({"kv": list(map(views.dtm_topic, found))})

    async def _topics(self, params: Params) -> list[Topic]:
        return await self._coordinator.topics() if params.text("cat") == "topics" else []


def _topic(name: str) -> str:
    if not 0 < len(name) <= TOPIC_CHARACTERS_MAX or not name.isprintable():
        raise BadRequest(f"topic must have 1 to {TOPIC_CHARACTERS_MAX} printable characters")
    return name


def _url(params: Params) -> str:
    url = plain(params.text("url"))
    if not 0 < len(url) <= bodies.URL_CHARACTERS_MAX:
        raise BadRequest(f"url must have 1 to {bodies.URL_CHARACTERS_MAX} characters")
    return url
