"""Who may use the page. It kills processes and shows the names of all keys, so loopback is not enough.

* The secret keeps out other users of this machine. It is in the fragment of the printed address, which a
  browser sends to nobody, and the page passes it in a header. A cookie would go to every port of this host.
* The Host and Origin headers keep out other web sites, also one whose name resolves to 127.0.0.1.
* If the store requires a login, the command needs a user who may read all keys.
"""

from __future__ import annotations

import secrets
from collections.abc import Iterable
from http import HTTPStatus
from typing import Final

from kvstore.client import Client, ClientError, RequestRefused
from kvstore.key_ranges import prefix_range
from ngrpc.http_server.messages import HttpError, Request
from quorumlog_cli.cluster.record import Cluster
from quorumlog_cli.console.exits import login_hint
from quorumlog_cli.ui.language import Text
from quorumlog_cli.ui.states import NodeState

HOST: Final = "127.0.0.1"


class Access:
    """The checks raise HttpError."""

    def __init__(self, cluster: Cluster, port: int) -> None:
        self._cluster = cluster
        self._hosts = (f"{HOST}:{port}", f"localhost:{port}")
        self._secret = secrets.token_urlsafe(24)
        self._has_logged_in = False
        self._refusal = ""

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
            text = Text(
                f"open the whole address that `{command}` has printed", f"请打开 `{command}` 输出的完整地址"
            )
            raise HttpError(HTTPStatus.UNAUTHORIZED, text)

    async def check_login(self, states: Iterable[NodeState]) -> None:
        """The login is tried once, so that the page goes on when the cluster has no majority. The nodes still
        authorize each put and get."""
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
            text = Text(f"cannot log in now: {error}", f"暂时无法登录：{error}")
            raise HttpError(HTTPStatus.SERVICE_UNAVAILABLE, text) from None
        else:
            self._has_logged_in = True
