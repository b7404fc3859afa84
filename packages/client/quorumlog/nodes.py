# Sends requests to the nodes of the coordinator until one answers.
#
# Every node accepts every request, and repeating a request does not repeat its effect. So after a missing or
# unclear answer the client asks the next node. After each round without success it pauses longer, until the
# time is up. If no node runs at all, it gives up sooner, and the following requests fail at once.

from __future__ import annotations

import json
import logging
import math
import random
from collections.abc import Mapping, Sequence
from typing import Any, Final

from .errors import OutcomeUnknown, Unavailable
from .http import HttpClient, Reply
from .io import Io

ANSWER_TIMEOUT_S: Final = 8.0
"""The time for one answer. A node that waits for a result reports earlier that the transaction goes on."""
UNREACHED_S_MAX: Final = 5.0
"""How long requests wait if there is no connection to any node. A restart takes less, and during an election
the nodes answer."""
PAUSE_S_MIN: Final = 0.05
PAUSE_S_MAX: Final = 2.0

_API: Final = "/api/dtmsvr/"
_ASK_AGAIN: Final = (425, 429)
"""The transaction goes on, or there are too many requests."""
_UNKNOWN_PATH: Final = '"404: Not Found"'
_JSON: Final = {"Content-Type": "application/json"}


def content_of(reply: Reply) -> Any:
    # Return the parsed JSON; the text itself if it is not JSON.
    try:
        return json.loads(reply.text)
    except (ValueError, RecursionError):
        return reply.text


def message_of(reply: Reply) -> str:
    # Return what an answer says to people.
    content = content_of(reply)
    said = (
        [content[name] for name in ("message", "error") if name in content]
        if isinstance(content, dict)
        else []
    )
    return str(said[0]) if said else reply.text


def pause_s(rounds: int) -> float:
    # Return how long to wait after so many vain rounds: by chance, so that clients do not come together.
    return min(PAUSE_S_MIN * 2.0 ** min(rounds, 10), PAUSE_S_MAX) * random.uniform(0.5, 1)


def _settles(reply: Reply) -> bool:
    # Return whether no other node need be asked.
    if reply.status == 404 and _UNKNOWN_PATH in reply.text:  # another node may have a newer version
        return False
    return 0 < reply.status < 500 and reply.status not in _ASK_AGAIN


logger = logging.getLogger("quorumlog.client")


class Nodes:
    # The nodes of one coordinator. This object owns all connections, including those to participants:
    # close it.

    def __init__(self, io: Io, urls: Sequence[str], token: str, timeout_s: float) -> None:
        # `timeout_s` is the time for each request to the coordinator, including all its repetitions.
        self._io = io
        self._urls = tuple(urls)
        """The URL that answered last comes first."""
        self._headers = _JSON | ({"Authorization": f"Bearer {token}"} if token else {})
        self._timeout_s = timeout_s
        self._http = HttpClient(io)
        self._is_silent = False
        """Whether no node has answered since the log said so."""
        self._unreached_since = self._unreached_at = -math.inf
        """When no node could be reached: for the first time without a break, and for the last."""

    async def close(self) -> None:
        await self._http.close()

    @property
    def api(self) -> str:
        """The URL of DTM's API, for participants that use a client of DTM."""
        return self._urls[0] + _API.rstrip("/")

    async def get(self, path: str, gid: str) -> Reply:
        # Ask about a transaction. Raises Unavailable and OutcomeUnknown.
        return await self._ask("GET", _API + path, gid, params={"gid": gid})

    async def post(self, path: str, body: Mapping[str, Any]) -> Reply:
        # Send a request about the transaction `body["gid"]`. Otherwise like `get`.
        return await self._ask("POST", _API + path, body["gid"], body=json.dumps(body))

    async def tell(self, path: str, body: Mapping[str, Any]) -> Reply:
        # Send a request of the coordinator's own API. Otherwise like `post`.
        return await self._ask("POST", path, body.get("gid", ""), body=json.dumps(body))

    async def call(self, url: str, params: Mapping[str, str], payload: str, timeout_s: float) -> Reply:
        # Call a participant, once.
        return await self._http.request(
            "POST", url, timeout_s=timeout_s, params=params, headers=_JSON, body=payload
        )

    async def _ask(self, method: str, path: str, gid: str, **content: Any) -> Reply:
        deadline = self._io.now() + self._timeout_s
        was_sent = is_answered = False
        problem = "there was none"
        rounds = 0
        while True:
            is_unreached = True
            for url in self._urls:
                timeout_s = min(deadline - self._io.now(), ANSWER_TIMEOUT_S)
                if timeout_s <= 0:
                    kind = OutcomeUnknown if was_sent else Unavailable
                    raise kind(gid, f"no answer in time that settles it. The last one: {problem}")
                reply = await self._http.request(
                    method, url + path, timeout_s=timeout_s, headers=self._headers, **content
                )
                self._is_silent &= not reply.status
                self._note(is_unreached=reply.is_unreached)
                if reply.status == 423:  # until an operator resumes the transactions of a backup
                    raise Unavailable(gid, message_of(reply))
                if _settles(reply):
                    self._urls = (url, *(other for other in self._urls if other != url))
                    return reply
                was_sent |= reply.was_sent
                is_unreached &= reply.is_unreached
                if reply.status or not is_answered:  # what a server said tells more than silence
                    problem = f"{url}: {message_of(reply)}"
                    is_answered = reply.status > 0
            if not is_answered and not self._is_silent:
                self._is_silent = True
                logger.warning("no node of the coordinator answers, and requests wait for one. %s", problem)
            if is_unreached and self._unreached_at - self._unreached_since >= UNREACHED_S_MAX:
                kind = OutcomeUnknown if was_sent else Unavailable
                raise kind(gid, f"no node of the coordinator can be reached. Does it run? {problem}")
            await self._io.sleep(max(0.0, min(pause_s(rounds), deadline - self._io.now())))
            rounds += 1

    def _note(self, *, is_unreached: bool) -> None:
        now = self._io.now()
        if not is_unreached:
            self._unreached_at = -math.inf
            return
        if now - self._unreached_at > UNREACHED_S_MAX:  # nobody knows what was in between
            self._unreached_since = now
        self._unreached_at = now
