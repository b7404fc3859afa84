"""The HTTP endpoints of a member: /health, /livez, /readyz, /metrics and /version."""

from __future__ import annotations

import asyncio
import json
import ssl
import time
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from http import HTTPStatus
from importlib import import_module
from typing import TYPE_CHECKING, Final

from kvstore.server import ApiContext
from kvstore.server.ports.grpc_server import GrpcServer
from kvstore.server.ports.http import StoreHttpServer
from kvstore.server.requests.version import ETCD_SERIES, etcd_version
from ngrpc.http_server.messages import JSON, Request, Response, text_response
from ngrpc.sockets.addresses import listening_sockets
from ngrpc.sockets.listener import Listener
from quorumlog_server.descriptors import reserved_descriptors
from quorumlog_server.files import set_aside
from quorumlog_server.monitoring import METRICS
from quorumlog_server.monitoring.certificates import Certificates
from quorumlog_server.monitoring.forecast import SpaceForecast
from quorumlog_server.monitoring.health import CheckId, Health
from quorumlog_server.monitoring.unready import UnreadyStatus, health_json
from quorumlog_server.release import release
from quorumlog_server.settings.addresses import is_https
from raft import ListenError, Node
from raft.internal import address_of

if TYPE_CHECKING:
    from coordinator.coordinator import Coordinator
    from quorumlog_server.monitoring.metrics import Metrics

HANDSHAKE_S_MAX: Final = 5.0

type Query = Mapping[str, Sequence[str]]
type Page = Callable[[Query], Awaitable[Response]]


class Monitor:
    """Serves one member's HTTP endpoints for probes and monitors. The public attributes start with
    placeholders, which member/ports.py and member/parts.py fill in as they start the components."""

    def __init__(self, context: ApiContext, node: Node) -> None:
        self.context = context
        self._node = node
        self.health = Health(context)
        self.servers: list[GrpcServer] = []
        self.certificates = Certificates({})
        self.forecast = SpaceForecast()
        self.coordinator: Coordinator | None = None
        """None unless this member takes part in distributed transactions."""
        self.is_coordinator_closed: Callable[[], bool] = lambda: False
        self.unready = UnreadyStatus()
        self._metrics: Metrics | None = None
        self._pages: dict[str, Page] = {
            "/version": self._version,
            "/health": self._health,
            "/metrics": self._show_metrics,
        }
        for kind in ("livez", "readyz"):
            checks = [check for check in self.health.checks if check.kind == kind]
            self._pages[f"/{kind}"] = partial(self._run_checks, checks)
            for check in checks:
                self._pages[f"/{kind}/{check.name}"] = partial(self._run_checks, [check])

    async def answer(self, request: Request) -> Response:
        page = self._pages.get(request.path)
        if page is None:
            return text_response(HTTPStatus.NOT_FOUND, "404 page not found\n")
        if request.method != "GET":
            return text_response(HTTPStatus.METHOD_NOT_ALLOWED, "Method Not Allowed\n", Allow="GET")
        return await page(request.parameters())

    async def _version(self, query: Query) -> Response:
        versions = {
            "etcdserver": etcd_version(self.context),
            "etcdcluster": f"{ETCD_SERIES}.0",
            "quorumlog": release(),
        }
        return text_response(HTTPStatus.OK, json.dumps(versions, separators=(",", ":")), JSON)

    async def _health(self, query: Query) -> Response:
        """Serve /health. As in etcd, `exclude` names alarms to ignore."""
        reason = await self.health.failure_reason(
            is_serializable=query.get("serializable", ("",))[0] == "true", excluded=query.get("exclude", ())
        )
        text = health_json("false" if reason else "true", reason or "")
        if reason:
            return text_response(HTTPStatus.SERVICE_UNAVAILABLE, text + "\n")
        return text_response(HTTPStatus.OK, text)

    async def _run_checks(self, checks: Sequence[CheckId], query: Query) -> Response:
        excluded: Collection[str] = query.get("exclude", ())
        is_healthy, lines = await self.health.run([check for check in checks if check.name not in excluded])
        if not is_healthy:
            return text_response(HTTPStatus.SERVICE_UNAVAILABLE, lines)
        return text_response(HTTPStatus.OK, (lines if "verbose" in query else "") + "ok\n")

    async def _show_metrics(self, query: Query) -> Response:
        """Serve /metrics. The slow work runs in a thread, so that it does not block the member."""
        in_thread = partial(asyncio.get_running_loop().run_in_executor, None)
        if self._metrics is None:
            await in_thread(import_module, "quorumlog_server.monitoring.metrics")
        from quorumlog_server.monitoring.metrics import (  # late: it takes 2 MB
            Metrics,
            ack_metrics,
            as_text,
        )
        from raft.metrics import gauge

        self._metrics = self._metrics or Metrics(self._node, self.context, self.health, self.servers)
        families = [*self._metrics.read(await self.health.results()), *ack_metrics(self.context)]
        families += self.unready.metrics()
        paths = await in_thread(set_aside.directories, self._node.config.data_dir)
        families.append(gauge(set_aside.METRIC, "Unusable data directories that were set aside.", len(paths)))
        families += await in_thread(self.certificates.metrics, self._node.config.transport.tls)
        families.append(self.forecast.metric())
        if self.coordinator is not None:
            from quorumlog_server.monitoring.transactions import closed_metric, transaction_metrics

            families += transaction_metrics(await self.coordinator.statistics(), time.time_ns() // 1_000_000)
            families.append(closed_metric(self.is_coordinator_closed()))
        return text_response(HTTPStatus.OK, await in_thread(as_text, families), METRICS)


@contextmanager
def listening(server: StoreHttpServer, urls: Iterable[str], tls: ssl.SSLContext | None) -> Iterator[None]:
    """Serve these addresses with `server`, the https ones with `tls`. Raises ListenError."""
    listeners: list[Listener] = []
    try:
        for url in urls:
            address = address_of(url, may_be_https=True)
            try:
                sockets = listening_sockets(address, reuses_port=False)
            except OSError as error:
                raise ListenError(f"cannot listen on {address} for metrics: {error.strerror}") from error
            listeners += [
                Listener(
                    listening,
                    server,
                    spare_descriptors=reserved_descriptors(),
                    tls=tls if is_https(url) else None,
                    handshake_timeout_s=HANDSHAKE_S_MAX,
                )
                for listening in sockets
            ]
        yield
    finally:
        for listener in listeners:
            listener.close()
        server.disconnect()
