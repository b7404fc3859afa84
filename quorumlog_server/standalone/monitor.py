"""The HTTP endpoints of a coordinator's process for probes and monitors. etcd has its own."""

from __future__ import annotations

import asyncio
import json
import time
from http import HTTPStatus

from prometheus_client import ProcessCollector

from coordinator.coordinator import Coordinator
from coordinator.storage.kv import KVUnavailable
from ngrpc.http_server.messages import JSON, Request, Response, text_response
from quorumlog_server.monitoring import METRICS
from quorumlog_server.monitoring.certificates import Certificates
from quorumlog_server.monitoring.health import SCRAPE_CHECK_S_MAX
from quorumlog_server.monitoring.metrics import as_text, gauge, lost_log_lines
from quorumlog_server.monitoring.transactions import closed_metric, transaction_metrics
from quorumlog_server.settings.flags import CoordinatorConfig
from quorumlog_server.standalone.etcd_view import NO_SPACE_ALARM, EtcdView


class Monitor:
    def __init__(self, view: EtcdView, certificates: Certificates, config: CoordinatorConfig) -> None:
        self.coordinator: Coordinator | None = None
        """None while the process starts or stops."""
        self._view = view
        self._config = config
        self._certificates = certificates
        self._process = ProcessCollector(registry=None)
        self._pages = {
            "/livez": self._livez,
            "/readyz": self._readyz,
            "/health": self._health,
            "/metrics": self._metrics,
        }

    async def answer(self, request: Request) -> Response:
        page = self._pages.get(request.path)
        if page is None:
            return text_response(HTTPStatus.NOT_FOUND, "404 page not found\n")
        if request.method != "GET":
            return text_response(HTTPStatus.METHOD_NOT_ALLOWED, "Method Not Allowed\n", Allow="GET")
        return await page()

    async def _livez(self) -> Response:
        """A restart would not help against an outage of etcd, so that does not count."""
        return text_response(HTTPStatus.OK, "ok\n")

    async def _readyz(self) -> Response:
        """A full etcd does not count: the process still answers queries."""
        reason = await self._why_unready()
        return text_response(
            HTTPStatus.SERVICE_UNAVAILABLE if reason else HTTPStatus.OK, f"{reason or 'ok'}\n"
        )

    async def _health(self) -> Response:
        reason = await self._why_unready() or (f"ALARM {NO_SPACE_ALARM}" if self._view.is_full else "")
        text = json.dumps({"health": "false" if reason else "true", "reason": reason}, separators=(",", ":"))
        return text_response(HTTPStatus.SERVICE_UNAVAILABLE if reason else HTTPStatus.OK, text, JSON)

    async def _why_unready(self) -> str:
        if self.coordinator is None:
            return "this process is starting or stopping"
        try:
            await self.coordinator.kv.catch_up()
        except KVUnavailable as error:
            return str(error)
        return ""

    async def _is_ready(self) -> bool:
        try:
            return not await asyncio.wait_for(self._why_unready(), SCRAPE_CHECK_S_MAX)
        except TimeoutError:
            return False

    async def _metrics(self) -> Response:
        is_ready = await self._is_ready()
        metrics = [
            gauge(
                "quorumlog_store_available",
                "Whether this process is up to date with a majority of etcd.",
                is_ready,
            ),
            gauge("quorumlog_no_space", "Whether etcd has the alarm NOSPACE.", self._view.is_full),
            lost_log_lines(),
            *self._process.collect(),
            *await asyncio.to_thread(self._certificates.metrics),
        ]
        if self.coordinator is not None:
            metrics += transaction_metrics(await self.coordinator.statistics(), time.time_ns() // 1_000_000)
            metrics.append(closed_metric(self._config.is_closed(self._view.requires_login)))
        return text_response(HTTPStatus.OK, await asyncio.to_thread(as_text, metrics), METRICS)
