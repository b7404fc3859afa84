"""The routes of the live view, and their access control. They are internal, and may change with any release.

Each request is a POST of a JSON object, and each response is a JSON object. A request can name this cluster's
nodes and pick a fixed command, but never an address, path or program. A `scenario` field marks a step of the
scenario with that id.
"""

import json
import secrets
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import nullcontext
from http import HTTPStatus
from pathlib import Path
from typing import Final

import orjson

from coordinator import page
from kvstore.client import Client, ClientError, RequestRefused
from kvstore.key_ranges import prefix_range
from ngrpc.http_server.messages import HttpError, Request, Response
from quorumlog import TransactionError
from quorumlog._text.printable import abbreviated
from quorumlog_cli.cluster.node import ClusterError, Node
from quorumlog_cli.cluster.record import Cluster, no_such_node
from quorumlog_cli.console.exits import login_hint
from quorumlog_cli.tx.client import RequestError
from quorumlog_cli.ui import commands, store
from quorumlog_cli.ui.language import Text, in_chinese
from quorumlog_cli.ui.load import Load
from quorumlog_cli.ui.sampler import Sampler
from quorumlog_cli.ui.scenario import Scenario
from quorumlog_cli.ui.states import Json, NodeState
from quorumlog_server.entry_descriptions import KEY_BYTES_MAX

HOST: Final = "127.0.0.1"
ACTIONS_MAX: Final = 8
"""The limit on concurrent actions. Each may start a process, or block for seconds."""
EXPECTED_ERRORS: Final = (ClusterError, RequestError, TransactionError)

_STATIC: Final = Path(__file__).parent / "static"
_SHARED_FILES: Final = ("/page.css", "/dialog.js", "/dom.js", "/refresh.js", "/time.js")
_NODE_COMMANDS: Final = ("isolate", "pause", "resume", "kill", "restart")
_CHANGES: Final = ("/api/fault", "/api/policy", "/api/put")
"""The routes whose effect a scenario's cleanup could undo."""

type Route = Callable[[Json], Awaitable[Json]]


class Access:
    """Access control for the page, which can kill processes and read all keys, so loopback is not enough.

    * The secret keeps out other local users. It is in the printed URL's fragment, which browsers never
      transmit, and the page passes it in a header. A cookie would reach every local port.
    * The Host and Origin headers keep out other web sites, even if their name resolves to 127.0.0.1.
    * If the store requires a login, the command needs a user who may read all keys.

    The checks raise HttpError.
    """

    def __init__(self, cluster: Cluster, port: int) -> None:
        self._cluster = cluster
        self._hosts = (f"{HOST}:{port}", f"localhost:{port}")
        self._secret = secrets.token_urlsafe(24)
        self._has_logged_in = False
        self._refusal: Text | None = None

    @property
    def address(self) -> str:
        return f"http://{self._hosts[0]}/#{self._secret}"

    def check_origin(self, request: Request) -> None:
        host = request.headers.get("host")
        if host not in self._hosts or request.headers.get("origin") not in (None, f"http://{host}"):
            url = f"http://{self._hosts[0]}/"
            text = Text(f"only the page at {url} is served", f"只接受来自页面 {url} 的请求")
            raise HttpError(HTTPStatus.FORBIDDEN, text)

    def check_secret(self, request: Request) -> None:
        given = request.headers.get("authorization", "")
        if not (given.isascii() and secrets.compare_digest(given, f"Bearer {self._secret}")):
            command = f"{self._cluster.program} ui"
            text = Text(f"open the full URL that `{command}` printed", f"请打开 `{command}` 输出的完整地址")
            raise HttpError(HTTPStatus.UNAUTHORIZED, text)

    async def check_login(self, states: Iterable[NodeState]) -> None:
        """Check the login only once, so that the page keeps working when the cluster loses its majority. The
        nodes still authorize each put and get."""
        if self._has_logged_in or not any(state.is_auth_enabled for state in states):
            return
        if not self._refusal:
            await self._log_in()
        if self._refusal:
            raise HttpError(HTTPStatus.FORBIDDEN, self._refusal)

    async def _log_in(self) -> None:
        endpoints, login = [node.client_url for node in self._cluster.nodes], self._cluster.login
        try:
            async with Client(endpoints, user=login.user, password=login.password) as client:
                await client.range(*prefix_range(b""), count_only=True)
        except RequestRefused as error:
            self._refusal = Text(
                f"the live view needs a user who may read all keys: {error}{login_hint(error)}",
                f"实时视图需要一个能读取所有键的用户，请用 --user 指定：{error}",
            )
        except ClientError as error:
            text = Text(f"cannot log in right now: {error}", f"暂时无法登录：{error}")
            raise HttpError(HTTPStatus.SERVICE_UNAVAILABLE, text) from None
        else:
            self._has_logged_in = True


class Api:
    """The request handlers: views that read the timeline, and actions that change the cluster."""

    def __init__(self, sampler: Sampler, access: Access, load: Load, scenario: Scenario) -> None:
        self._cluster = sampler.cluster
        self._sampler = sampler
        self._timeline = sampler.timeline
        self._access = access
        self._load = load
        self._scenario = scenario
        self._actions_in_flight = 0
        self._files = {path: page.files()[path] for path in _SHARED_FILES} | page.files(_STATIC)
        self._views: Mapping[str, Route] = {
            "/api/view": self._view,
            "/api/frame": self._frame,
            "/api/fate": self._fate,
            "/api/scenario/renew": lambda body: scenario.renew(_field(body, "id", str)),
        }
        self._actions: Mapping[str, Route] = {
            "/api/put": self._put,
            "/api/get": self._get,
            "/api/keys": self._keys,
            "/api/fault": self._fault,
            "/api/policy": self._policy,
            "/api/load": self._switch_load,
            "/api/check": lambda _: load.check(),
            "/api/scenario/begin": lambda body: scenario.begin(_field(body, "id", str)),
            "/api/scenario/end": lambda body: scenario.end(_field(body, "id", str)),
            "/api/undo-faults": lambda _: scenario.undo_faults(),
            "/api/temporary-policy": lambda body: scenario.policy.require(_field(body, "replicas", int)),
            "/api/saga/begin": lambda _: scenario.saga.begin(),
            "/api/saga/state": lambda _: scenario.saga.state(),
            "/api/saga/finish": lambda _: scenario.saga.finish(),
        }

    def begin(self, request: Request) -> Callable[[Request], Awaitable[Response]]:
        """Admit a request by its headers. Raises HttpError."""
        self._access.check_origin(request)
        if request.method == "GET" and request.path in self._files:
            return self._file
        self._access.check_secret(request)
        if request.method != "POST" or request.path not in {*self._views, *self._actions}:
            raise HttpError(HTTPStatus.NOT_FOUND, "there is no such route")
        return self._call

    async def _file(self, request: Request) -> Response:
        file = self._files[request.path]
        return Response(file.body, media_type=file.media_type)

    async def _call(self, request: Request) -> Response:
        body = _parse(request.body)
        await self._sampler.watch()
        if not self._sampler.is_same_cluster:
            line = f"{self._cluster.program} ui"
            text = Text(f"the cluster was wiped: run `{line}` again", f"集群已被删除，请重新运行 `{line}`")
            raise HttpError(HTTPStatus.GONE, text)
        await self._access.check_login(self._timeline.states.values())
        if view := self._views.get(request.path):
            return Response(orjson.dumps(await view(body)))
        if self._actions_in_flight >= ACTIONS_MAX:
            text = Text(
                f"{ACTIONS_MAX} actions are in flight: retry later",
                f"已有 {ACTIONS_MAX} 个操作在执行，请稍后重试",
            )
            raise HttpError(HTTPStatus.TOO_MANY_REQUESTS, text)
        self._actions_in_flight += 1
        try:
            is_step = "scenario" in body and not request.path.startswith("/api/scenario/")
            if not is_step and request.path in _CHANGES:
                await self._scenario.wait_for_cleanup()
            async with self._scenario.step(_field(body, "scenario", str)) if is_step else nullcontext():
                return Response(orjson.dumps(await self._actions[request.path](body)))
        finally:
            self._actions_in_flight -= 1

    async def _view(self, body: Json) -> Json:
        after = _field(body, "after", int)
        events = [event for event in self._timeline.events if event["id"] > after]
        first = self._timeline.events[0]["id"]
        return {
            "frame": self._timeline.present(),
            "events": events,
            "first_event": first,
            "load": self._load.status(),
            "is_cleaning_up": self._scenario.is_cleaning_up,
        }

    async def _fate(self, body: Json) -> Json:
        return {"fate": self._timeline.fate(_field(body, "index", int), _field(body, "term", int))}

    async def _frame(self, body: Json) -> Json:
        if (frame := self._timeline.get_frame(_field(body, "event", int))) is None:
            raise HttpError(HTTPStatus.NOT_FOUND, "the timeline no longer has this event")
        return frame

    async def _put(self, body: Json) -> Json:
        key, value = _field(body, "key", str), _field(body, "value", str)
        node, isolates = self._node(body.get("node")), body.get("isolates") is True
        answer = await store.put(self._cluster, self._timeline.states, node, key, value, isolates=isolates)
        if answer["outcome"] == "unknown" and (trace := answer["trace"]):
            self._timeline.follow(trace["index"], trace["term"], abbreviated(key.encode(), KEY_BYTES_MAX))
        return answer

    async def _get(self, body: Json) -> Json:
        node, key = self._node(body.get("node")), _field(body, "key", str)
        is_serializable = _field(body, "is_serializable", bool)
        return await store.get(
            self._cluster, self._timeline.states, node, key, is_serializable=is_serializable
        )

    async def _keys(self, body: Json) -> Json:
        return await store.keys(self._cluster, self._node(body.get("node")), _field(body, "prefix", str))

    async def _fault(self, body: Json) -> Json:
        match name := _field(body, "name", str):
            case "heal" | "compact-logs":
                arguments = []
            case "partition":
                arguments = [",".join(self._node(each).name for each in _field(body, "nodes", list))]
            case "slow":
                arguments = [self._node(body.get("node")).name, f"{_field(body, 'delay_ms', int)}ms"]
            case _ if name in _NODE_COMMANDS:
                arguments = [self._node(body.get("node")).name]
            case _:
                raise HttpError(HTTPStatus.BAD_REQUEST, "name: there is no such fault")
        return await commands.run(self._cluster, [name, *arguments])

    async def _policy(self, body: Json) -> Json:
        flags = ["--off"]
        change = {"replicas": ["--replicas=0"], "rules": ["--no-require"]}
        if replicas := _field(body, "replicas", int):
            on_timeout = "degrade" if _field(body, "degrades", bool) else "fail"
            flags = [f"--replicas={replicas}", f"--on-timeout={on_timeout}"]
            change = {"replicas": flags[:1], "on_timeout": flags[1:]}
        self._scenario.policy.expect(change)
        if (leader := self._timeline.present()["leader"]) is not None:
            flags.append(f"--endpoints={self._node(leader).endpoint}")
        return await commands.run(self._cluster, ["ctl", "ack", "set", *flags])

    async def _switch_load(self, body: Json) -> Json:
        if _field(body, "is_on", bool):
            self._load.start()
        else:
            await self._load.stop()
        return self._load.status()

    def _node(self, name: object) -> Node:
        for node in self._cluster.nodes:
            if node.name == name and name in self._timeline.states:
                return node
        shown = f"{name!s:.20}"
        text = Text(no_such_node(shown, self._cluster), f"集群里没有节点 {shown!r}")
        raise HttpError(HTTPStatus.BAD_REQUEST, text)


def answer_error(error: Exception, _: Request) -> Response:
    """Return the response for an error. A request that this server rejects had no effect; after any other
    failure, the outcome is unknown."""
    status = error.status if isinstance(error, HttpError) else HTTPStatus.BAD_GATEWAY
    applied = "no" if status < HTTPStatus.INTERNAL_SERVER_ERROR else "unknown"
    chinese = "请求太大，没有执行" if status == HTTPStatus.REQUEST_ENTITY_TOO_LARGE else in_chinese(error)
    return Response(
        json.dumps({"error": str(error), "error_zh": chinese, "applied": applied}).encode(), status
    )


def _parse(data: bytes) -> Json:
    try:
        body = orjson.loads(data)  # also rejects invalid Unicode
    except orjson.JSONDecodeError:
        body = None
    if not isinstance(body, dict):
        raise HttpError(HTTPStatus.BAD_REQUEST, "the body must be a JSON object")
    return body


def _field[T](body: Json, name: str, kind: type[T]) -> T:
    value = body.get(name)
    if type(value) is not kind:
        raise HttpError(HTTPStatus.BAD_REQUEST, f"{name}: expected a value of type {kind.__name__}")
    return value
