"""An HTTP client for the coordinator. It uses http.client, which loads ten times as fast as an async
client."""

from __future__ import annotations

import json
import ssl
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from http.client import (
    BadStatusLine,
    HTTPConnection,
    HTTPException,
    HTTPResponse,
    HTTPSConnection,
    RemoteDisconnected,
)
from typing import TYPE_CHECKING, Any, Final, TypeAlias
from urllib.parse import quote, unquote, urlencode, urlsplit

from kvstore.text.words import split_list
from quorumlog_cli.console.ack_options import describe_unmet
from quorumlog_cli.console.exits import Exit, UsageError
from quorumlog_cli.console.format import duration, short
from quorumlog_cli.tx import DEFAULT_PORT

if TYPE_CHECKING:
    from quorumlog.tls import ClientTls

Json: TypeAlias = Mapping[str, Any]
Query: TypeAlias = Iterable[tuple[str, str]]

_ANSWER_BYTES_MAX: Final = 64 * 1024 * 1024
_CHUNK_BYTES: Final = 64 * 1024
_EXAMPLE: Final = f"http://127.0.0.1:{DEFAULT_PORT}"


class AskError(Exception):
    """The coordinator did not carry out the request. The text is one line for the user."""

    def __init__(self, text: str, exit_status: Exit) -> None:
        super().__init__(text)
        self.exit_status = exit_status


class UnknownTransaction(AskError):
    """There is no transaction with this id."""


class _UnknownRoute(UnknownTransaction):
    """The node's release is too old for the request. During an upgrade, another node may know it."""


class _NoAnswer(Exception):
    """An address did not answer. `was_sent`: it may have received the request."""

    def __init__(self, text: str, *, was_sent: bool) -> None:
        super().__init__(text)
        self.was_sent = was_sent


class _TlsFailure(_NoAnswer):
    """A certificate was rejected, or the address speaks no TLS."""


@dataclass(frozen=True, slots=True)
class _Address:
    host: str
    port: int
    is_tls: bool
    token: str = field(repr=False)
    """The password of the URL, where DTM's clients take the token."""

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


class CoordinatorClient:
    """Asks the nodes in turn. Any node answers any request, so the first answer is enough. Threads may share
    it."""

    def __init__(self, urls: str, *, token: str, timeout_s: float, tls_files: Sequence[str] = ()) -> None:
        """`token` is for URLs without one. `tls_files`: --cacert, --cert and --key. Raises UsageError."""
        self._addresses = [_address(number, url) for number, url in enumerate(split_list(urls), 1)]
        if not self._addresses:
            raise UsageError("no address of a coordinator is given")
        self._token = token
        self._tls = _client_tls(tls_files) if any(each.is_tls for each in self._addresses) else None
        self._timeout_s = timeout_s
        self.now = datetime.now().astimezone()
        """The coordinator's time in its last response. Ages computed from it are right even if the local
        clock is wrong."""
        self.ack_warning = ""
        """What to tell the user if a request has succeeded although the ack policy was not met."""

    @property
    def address(self) -> str:
        """The address that answered last."""
        return str(self._addresses[0])

    def transaction(self, gid: str, *, with_payloads: bool = False) -> Json:
        """Raises AskError."""
        return self._ask("GET", _path(gid) + "?payloads=true" * with_payloads, wants="gid")

    def story(self, gid: str, query: Query) -> Json:
        """Return the story of a workflow. Raises AskError."""
        return self._ask("GET", f"{_path(gid)}/story?{urlencode(list(query))}", wants="steps")

    def transactions(self, query: Query) -> Json:
        """Return {"transactions": [...], "next_cursor": ""}. Raises AskError."""
        return self._ask("GET", f"/v1/transactions?{urlencode(list(query))}", wants="transactions")

    def status(self) -> Json:
        """Raises AskError."""
        return self._ask("GET", "/v1/status", wants="node")

    def intervene(self, gid: str, name: str, reason: str = "") -> Json:
        """Retry, rollback or stop a transaction, and return it. Raises AskError."""
        query = f"?{urlencode({'reason': reason})}" if reason else ""
        return self._ask("POST", f"{_path(gid)}/{name}{query}", wants="gid")

    def act(self, gid: str, how: str, parameters: Mapping[str, str], value: str | None = None) -> Json:
        """Repair a call of a transaction, or act on a workflow. `value` is JSON. Raises AskError."""
        body = None if value is None else value.encode()
        return self._ask("POST", f"{_path(gid)}/{how}?{urlencode(parameters)}", wants="gid", body=body)

    def resume(self) -> Json:
        """Raises AskError."""
        return self._ask("POST", "/v1/resume", wants="node")

    def schedules(self) -> Json:
        """Return {"schedules": [...]}. Raises AskError."""
        return self._ask("GET", "/v1/schedules", wants="schedules")

    def census(self, what: str, query: Query) -> Json:
        """Return {what: [...], "more": ...}, for "workers" or "functions". Raises AskError."""
        try:
            return self._ask("GET", f"/v1/{what}?{urlencode(list(query))}", wants=what)
        except UnknownTransaction:
            raise AskError(f"the release of {self.address} does not list {what}", Exit.REFUSED) from None

    def change_schedule(self, name: str, how: str) -> Json:
        """Pause, resume or remove a schedule, and return all schedules. Raises AskError."""
        return self._ask("POST", f"/v1/schedules/{quote(name, safe='')}/{how}", wants="schedules")

    def export(self, query: Query) -> Iterator[Json]:
        """Yield transactions as they arrive. Raises AskError, also if the stream breaks."""
        with closing(self._open("GET", f"/v1/export?{urlencode(list(query))}")) as response:
            try:
                for line in _lines(response):
                    yield self._parsed(line, wants="gid")
            except (OSError, HTTPException) as error:
                raise AskError(f"the export broke off: {_reason(error)}", Exit.UNAVAILABLE) from None

    def _ask(self, method: str, path: str, *, wants: str, body: bytes | None = None) -> Json:
        with closing(self._open(method, path, body)) as response:
            return self._read(response, method, wants=wants)

    def _open(self, method: str, path: str, body: bytes | None = None) -> HTTPResponse:
        """Return the first 200 response, with its body unread. Each address gets a share of the timeout."""
        deadline = time.monotonic() + self._timeout_s
        failures = []
        refusal = None
        hint = "is a coordinator running there? (--coordinator names another)"
        for tried, address in enumerate(self._addresses):
            left_s = max(deadline - time.monotonic(), 0.001)
            try:
                share_s = left_s / (len(self._addresses) - tried)
                response = self._send(address, method, path, body, share_s, left_s)
            except _NoAnswer as error:
                if error.was_sent and method != "GET":
                    raise _outcome_unknown(f"{address}: {error}") from None
                failures.append(f"{address}: {error}")
                if isinstance(error, _TlsFailure):
                    hint = "nothing was changed (--cacert names the CA, --cert and --key your certificate)"
                continue
            self._addresses = [address, *(other for other in self._addresses if other != address)]
            if response.status == 200:
                self.ack_warning = _unmet_policy(response) or self.ack_warning
                return response
            with closing(response):
                refusal = self._refusal(response, method)
            if refusal.exit_status is not Exit.UNAVAILABLE and not isinstance(refusal, _UnknownRoute):
                raise refusal
        if refusal is not None:
            raise refusal
        raise AskError(f"no answer from {'; '.join(failures)}; {hint}", Exit.UNAVAILABLE)

    def _send(
        self, address: _Address, method: str, path: str, body: bytes | None, share_s: float, left_s: float
    ) -> HTTPResponse:
        connection = HTTPConnection(address.host, address.port, timeout=share_s)
        if self._tls and address.is_tls:
            connection = HTTPSConnection(
                address.host, address.port, timeout=share_s, context=self._tls.context()
            )
        token = address.token or self._token
        headers = {"Connection": "close"} | ({"Authorization": f"Bearer {token}"} if token else {})
        try:
            connection.connect()
        except OSError as error:
            raise _no_answer(error, share_s, was_sent=False) from None
        # A request that changes something goes to one address only, which may use all the time that is left.
        answer_s = share_s if method == "GET" else left_s
        with closing(connection.sock) as sock:  # the response keeps the socket open until it is closed
            sock.settimeout(answer_s)
            try:
                connection.request(method, path, body, headers)
                response = connection.getresponse()
            except (OSError, HTTPException) as error:
                if isinstance(error, BadStatusLine) and not isinstance(error, RemoteDisconnected):
                    raise _no_coordinator(address) from None
                raise _no_answer(error, answer_s, was_sent=True) from None
        self.now = _date(response)
        return response

    def _refusal(self, response: HTTPResponse, method: str) -> AskError:
        """Return the error that an answer other than 200 means for the caller."""
        answer = self._read(response, method, wants="error")
        text = short(str(answer["error"]))
        if response.status == 401:
            hint = "--token-file or QUORUMLOG_COORDINATOR_TOKEN gives a token"
            return AskError(f"refused: {text} ({hint})", Exit.REFUSED)
        if (response.status, text) == (404, "404: Not Found"):
            why = f"the release of {self.address} does not have this feature: upgrade the nodes"
            return _UnknownRoute(f"refused: {why}", Exit.REFUSED)
        if response.status == 404:
            return UnknownTransaction(f"refused: {text}", Exit.REFUSED)
        if answer.get("applied") == "unknown":
            return _outcome_unknown(text)
        if answer.get("applied") == "yes":
            if unmet := _unmet_policy(response):
                return AskError(unmet, Exit.UNMET)
            return AskError(f"done, but: {text}", Exit.AFTERWARDS)
        if answer.get("retry"):
            return AskError(f"unavailable, nothing was changed: {text}", Exit.UNAVAILABLE)
        return AskError(f"refused: {text}", Exit.REFUSED)

    def _read(self, response: HTTPResponse, method: str, *, wants: str) -> Json:
        try:
            body = response.read(_ANSWER_BYTES_MAX)
        except (OSError, HTTPException) as error:
            text = f"the answer of {self.address} broke off: {_reason(error)}"
            raise AskError(text, Exit.UNAVAILABLE) if method == "GET" else _outcome_unknown(text) from None
        return self._parsed(body, wants=wants)

    def _parsed(self, body: bytes, *, wants: str) -> Json:
        try:
            answer = json.loads(body)
        except ValueError:
            answer = None
        if not isinstance(answer, dict) or wants not in answer:
            raise _no_coordinator(self._addresses[0])
        return answer


def _lines(response: HTTPResponse) -> Iterator[bytes]:
    """Yield lines as they arrive. HTTPResponse.readline() would treat a broken stream as a complete one."""
    rest = b""
    while piece := response.read1(_CHUNK_BYTES):
        *lines, rest = (rest + piece).split(b"\n")
        yield from lines
        if len(rest) > _ANSWER_BYTES_MAX:
            break
    if rest:
        yield rest


def _path(gid: str) -> str:
    return f"/v1/transactions/{quote(gid, safe='')}"


def _address(number: int, url: str) -> _Address:
    """Parse [http[s]://][USER:TOKEN@]HOST[:PORT]. Raises UsageError, which does not quote the token."""
    with suppress(ValueError):
        parts = urlsplit(url if "://" in url else f"http://{url}")
        token, has_more = (
            unquote(parts.password or ""),
            parts.path.strip("/") or parts.query or parts.fragment,
        )
        is_text = url.isprintable() and token.isascii() and token.isprintable()
        if parts.scheme in ("http", "https") and parts.hostname and is_text and not has_more:
            return _Address(parts.hostname, parts.port or DEFAULT_PORT, parts.scheme == "https", token)
    raise UsageError(f"address {number} is not the address of a coordinator: give e.g. {_EXAMPLE}")


def _client_tls(paths: Sequence[str]) -> ClientTls:
    from quorumlog.tls import ClientTls, TlsFiles  # imported late: the library takes 200 ms

    try:
        return ClientTls(TlsFiles(*(path or None for path in paths)))
    except ValueError as error:
        raise UsageError(str(error)) from None


def _unmet_policy(response: HTTPResponse) -> str:
    """Describe the ack policy if a response says that it was not met; otherwise return ""."""
    if response.headers.get("quorumlog-ack-met", "yes") == "yes":
        return ""
    from kvstore.client.acks import report_from  # imported late: it loads the store's client

    ack = report_from({name.lower(): value for name, value in response.getheaders()})
    return describe_unmet(ack) if ack else ""


def _date(response: HTTPResponse) -> datetime:
    from email.utils import parsedate_to_datetime

    try:
        return parsedate_to_datetime(response.headers["Date"]).astimezone()
    except (TypeError, ValueError):  # missing or invalid
        return datetime.now(UTC).astimezone()


def _reason(error: Exception, timeout_s: float = 0) -> str:
    if isinstance(error, TimeoutError):
        return f"no answer within {duration(timeout_s)}" if timeout_s else "no more came in time"
    if isinstance(error, RemoteDisconnected):
        return "the connection was closed without an answer"
    if isinstance(error, OSError):
        return (error.strerror or str(error)).lower()
    return short(str(error)) or type(error).__name__


def _no_answer(error: Exception, timeout_s: float, *, was_sent: bool) -> _NoAnswer:
    if isinstance(error, ssl.SSLError):
        from quorumlog.tls import handshake_failure

        if failure := handshake_failure(error):
            return _TlsFailure(failure, was_sent=False)
    return _NoAnswer(_reason(error, timeout_s), was_sent=was_sent)


def _outcome_unknown(text: str) -> AskError:
    return AskError(f"outcome unknown: {text}; check the transaction before you retry", Exit.UNKNOWN)


def _no_coordinator(address: _Address) -> AskError:
    text = f"the server at {address} is not a coordinator: is the port right?"
    return AskError(f"{text} (usual: {DEFAULT_PORT})", Exit.REFUSED)
