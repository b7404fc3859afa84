"""An HTTP client for the coordinator. It uses http.client, which loads ten times faster than async ones."""

from __future__ import annotations

import json
import secrets
import socket
import ssl
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from http.client import (
    BadStatusLine,
    HTTPConnection,
    HTTPException,
    HTTPResponse,
    RemoteDisconnected,
)
from math import inf
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import quote, unquote, urlencode, urlsplit

from quorumlog._text.words import split_list
from quorumlog_cli.console.ack_options import describe_unmet
from quorumlog_cli.console.exits import Exit, UsageError
from quorumlog_cli.console.format import duration, short
from quorumlog_cli.console.progress import Progress
from quorumlog_cli.tx.hedging import hedged

if TYPE_CHECKING:
    from quorumlog.tls import ClientTls

type Json = Mapping[str, Any]
type Query = Iterable[tuple[str, str]]

DEFAULT_PORT: Final = 36789
"""DTM's default port, since the coordinator implements DTM's API."""
HEDGE_READ_AFTER_S: Final = 1.0
HEDGE_CHANGE_AFTER_S: Final = 2.0
"""How long a request may go unanswered before it is also sent to the next node."""
READY_FOR_S: Final = 1.0
"""How long a health check stays valid, so that a thousand changes do not need one each."""

_RESPONSE_BYTES_MAX: Final = 64 * 1024 * 1024
_CHUNK_BYTES: Final = 64 * 1024
_PAGE_SIZE: Final = 100
"""The coordinator's default for the `limit` of a search."""
_READY: Final = "/v1/ready"
_EXAMPLE: Final = f"http://127.0.0.1:{DEFAULT_PORT}"


class RequestError(Exception):
    """The coordinator did not carry out the request. The message is one line for the user."""

    def __init__(self, text: str, exit_status: Exit) -> None:
        super().__init__(text)
        self.exit_status = exit_status


class UnknownTransaction(RequestError):
    """There is no transaction with this id."""


class _UnknownRoute(UnknownTransaction):
    """The node's release is too old for the request. During an upgrade, another node may support it."""


class _RetryRejected(RequestError):
    """A change was rejected, but perhaps only because an earlier attempt succeeded."""


class _NoAnswer(Exception):
    """An address did not respond. If `was_sent` is true, it may have received the request."""

    def __init__(self, text: str, *, was_sent: bool) -> None:
        super().__init__(text)
        self.was_sent = was_sent


class _TlsFailure(_NoAnswer):
    """A certificate was rejected, or the address does not speak TLS."""


@dataclass(frozen=True, slots=True)
class _Address:
    host: str
    port: int
    is_tls: bool
    token: str = field(repr=False)
    """The URL's password, which is where DTM's clients expect the token."""
    ip: str = ""
    """One of the IP addresses of `host`; "" for any."""

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


class CoordinatorClient:
    """Sends requests with failover between the nodes. Threads may share it. Methods raise RequestError.

    Any node can serve any request, so the first response suffices. Reads and idempotent changes are hedged. A
    change first goes to a node that passed a health check, and is resent only if it is idempotent.

    A hung node may execute its copy of a request long after another node responded. A change that overwrites
    a setting is therefore not treated as idempotent, since the late copy could undo a newer change.
    """

    def __init__(self, urls: str, *, token: str, timeout_s: float, tls_files: Sequence[str] = ()) -> None:
        """Parse the URLs. `token` is the default for URLs without one, and `tls_files` are --cacert, --cert
        and --key. Raises UsageError."""
        parsed = (_parse_address(number, url) for number, url in enumerate(split_list(urls), 1))
        self._addresses = self._configured = [*dict.fromkeys(parsed)]
        if not self._addresses:
            raise UsageError("no coordinator address was specified")
        self._token = token
        self._tls = _client_tls(tls_files) if any(address.is_tls for address in self._addresses) else None
        self._timeout_s = timeout_s
        self._ready_until_s = -inf
        self.now = datetime.now().astimezone()
        """The coordinator's time in its last response. Ages computed from it are right even if the local
        clock is wrong."""
        self.ack_warning: str | None = None
        """The warning to show if a request succeeded without meeting the ack policy."""

    @property
    def address(self) -> str:
        """The address that responded last."""
        return str(self._addresses[0])

    def transaction(self, gid: str, *, with_payloads: bool = False) -> Json:
        return self._request("GET", _path(gid) + "?payloads=true" * with_payloads, expects="gid")

    def history(self, gid: str, query: Query) -> Json:
        return self._request("GET", f"{_path(gid)}/story?{urlencode(list(query))}", expects="steps")

    def transactions(self, query: Query) -> Json:
        """Return a full page: {"transactions": [...], "next_cursor": ""}. A long search takes several
        requests."""
        query = [*query]
        limit = int(dict(query).get("limit", _PAGE_SIZE))
        conditions = [(name, value) for name, value in query if name not in ("limit", "cursor")]
        matches: list[Json] = []
        with Progress() as progress:
            while True:
                page = self._request("GET", f"/v1/transactions?{urlencode(query)}", expects="transactions")
                matches += page["transactions"]
                if len(matches) >= limit or not page.get("is_short"):
                    return {"transactions": matches, "next_cursor": page["next_cursor"]}
                query = [*conditions, ("limit", str(limit - len(matches))), ("cursor", page["next_cursor"])]
                progress.update(f"searching: {len(matches)} found")

    def causes(self, limit: int) -> Json:
        """Return {"causes": [...], "more": ..., "is_complete": ...}."""
        return self._request("GET", f"/v1/causes?limit={limit}", expects="causes")

    def status(self) -> Json:
        return self._request("GET", "/v1/status", expects="node")

    def intervene(self, gid: str, name: str, reason: str = "", if_stage: str = "") -> Json:
        """Retry, roll back or stop a transaction, and return it. `if_stage` is the stage it must be in."""
        given = {key: value for key, value in (("reason", reason), ("if_stage", if_stage)) if value}
        query = f"?{urlencode(given)}" if given else ""
        try:
            return self._request("POST", f"{_path(gid)}/{name}{query}", expects="gid")
        except _RetryRejected:
            with suppress(RequestError):  # a transaction often finishes right after its retry
                if name == "retry" and (transaction := self.transaction(gid))["finished"]:
                    return transaction
            raise

    def act(self, gid: str, action: str, parameters: Mapping[str, str], value: str | None = None) -> Json:
        """Repair a call of a transaction, or act on a workflow. `value` is JSON."""
        body = None if value is None else value.encode()
        if "message" in parameters:  # the id deduplicates repeated sends
            parameters = {"message_id": secrets.token_hex(12), **parameters}
        path = f"{_path(gid)}/{action}?{urlencode(parameters)}"
        is_idempotent = action not in ("rerun", "redirect") or "dry_run" in parameters
        return self._request("POST", path, expects="gid", body=body, is_idempotent=is_idempotent)

    def purge(self, query: Query, *, is_dry_run: bool) -> Json:
        """Purge one page of finished transactions."""
        path = f"/v1/purge?{urlencode([*query, ('dry_run', 'true')] if is_dry_run else [*query])}"
        # Do not hedge a real purge: a second attempt would not count what the first one removed.
        return self._request("POST", path, expects="purged", is_idempotent=is_dry_run)

    def unknown_ids(self, gids: Sequence[str]) -> Json:
        """Return {"unknown": [...]}, with the times of the last restore and the retention of ids."""
        body = json.dumps({"ids": gids}).encode()
        return self._request("POST", "/v1/unknown_ids", expects="unknown", body=body)

    def resume(self) -> Json:
        return self._request("POST", "/v1/resume", expects="node")

    def schedules(self) -> Json:
        """Return {"schedules": [...]}."""
        return self._request("GET", "/v1/schedules", expects="schedules")

    def census(self, kind: str, query: Query) -> Json:
        """List the "workers" or the "functions". The result is {kind: [...], "more": ...}."""
        return self._request("GET", f"/v1/{kind}?{urlencode(list(query))}", expects=kind)

    def change_schedule(self, name: str, action: str) -> Json:
        """Pause, resume or remove a schedule, and return all schedules."""
        path = f"/v1/schedules/{quote(name, safe='')}/{action}"
        return self._request("POST", path, expects="schedules", is_idempotent=False)

    def export(self, query: Query) -> Iterator[Json]:
        """Yield transactions as they arrive. Raises RequestError, including on a broken stream."""
        with closing(self._open("GET", f"/v1/export?{urlencode(list(query))}")) as response:
            try:
                for line in _lines(response):
                    yield self._parse(line, expects="gid")
            except (OSError, HTTPException) as error:
                raise RequestError(
                    f"the export was interrupted: {_reason(error)}", Exit.UNAVAILABLE
                ) from None

    def _request(
        self, method: str, path: str, *, expects: str, body: bytes | None = None, is_idempotent: bool = True
    ) -> Json:
        with closing(self._open(method, path, body, is_idempotent=is_idempotent)) as response:
            return self._read(response, method, expects=expects)

    def _open(
        self, method: str, path: str, body: bytes | None = None, *, is_idempotent: bool = True
    ) -> HTTPResponse:
        """Return the first 200 response, with its body unread."""
        if len(self._addresses) == 1 and not self._addresses[0].ip:
            self._addresses = _resolve(self._addresses[0])
        deadline = time.monotonic() + self._timeout_s
        if method != "GET" and len(self._addresses) > 1 and time.monotonic() > self._ready_until_s:
            self._find_ready_node(deadline)
        return self._first_response(method, path, body, deadline, is_idempotent=is_idempotent)

    def _find_ready_node(self, deadline: float) -> None:
        """Move a node that can reach a majority to the front. Raises RequestError if there is none."""
        self._first_response("GET", _READY, None, deadline, is_idempotent=True).close()
        self._ready_until_s = time.monotonic() + READY_FOR_S

    def _first_response(
        self, method: str, path: str, body: bytes | None, deadline: float, *, is_idempotent: bool
    ) -> HTTPResponse:
        addresses, is_change = self._addresses, method != "GET"
        delay_s = min(
            HEDGE_CHANGE_AFTER_S if is_change else HEDGE_READ_AFTER_S, self._timeout_s / len(addresses)
        )
        in_flight: list[_Address] = []
        ambiguous: list[RequestError] = []  # the failed attempts that may have changed something
        retriable: set[_Address] = set()
        failures: dict[_Address, _NoAnswer] = {}
        refusal = None

        def send(address: _Address) -> HTTPResponse:
            in_flight.append(address)
            return self._send(address, method, path, body, max(deadline - time.monotonic(), 0.001))

        attempts = hedged(
            send, addresses, delay_s if is_idempotent else None, deadline, retriable.__contains__
        )
        with closing(attempts):
            for address, attempt in attempts:
                in_flight.remove(address)
                try:
                    return self._accept(address, attempt.result(), method)
                except _NoAnswer as error:
                    failures[address] = error
                    if error.was_sent:  # do not retry an address that could not be reached
                        retriable.add(address)
                        if is_change:
                            ambiguous.append(_outcome_unknown(f"{address}: {error}"))
                except RequestError as error:
                    refusal = error
                    if error.exit_status is Exit.UNKNOWN:
                        ambiguous.append(error)
                    if error.exit_status in (Exit.UNKNOWN, Exit.UNAVAILABLE):
                        retriable.add(address)
                    elif not isinstance(error, _UnknownRoute):
                        if is_change and (ambiguous or in_flight) and error.exit_status is Exit.REFUSED:
                            unknown = _outcome_unknown(
                                f"one attempt got no response, and the next was {error}"
                            )
                            raise _RetryRejected(str(unknown), Exit.UNKNOWN) from None
                        raise
                if ambiguous and not is_idempotent:
                    break
        if len(self._configured) == 1:
            self._addresses = self._configured  # resolve the host name again on the next request
        raise next(iter(ambiguous), refusal) or _unreachable(failures)

    def _accept(self, address: _Address, response: HTTPResponse, method: str) -> HTTPResponse:
        """Return a 200 response, or raise RequestError. The next request tries the same node first."""
        self._addresses = [address, *(other for other in self._addresses if other != address)]
        self.now = _date(response)
        if response.status != 200:
            with closing(response):
                raise self._error_from_response(response, method)
        self.ack_warning = _unmet_policy(response) or self.ack_warning
        return response

    def _send(
        self, address: _Address, method: str, path: str, body: bytes | None, timeout_s: float
    ) -> HTTPResponse:
        connection = HTTPConnection(address.host, address.port)
        connection.default_port = 443 if address.is_tls else 80  # omitted from the Host header
        token = address.token or self._token
        headers = {"Connection": "close", "Prefer": "short-pages"}
        headers |= {"Authorization": f"Bearer {token}"} if token else {}
        try:
            connection.sock = self._connect(address, timeout_s)
        except OSError as error:
            raise _no_answer(error, self._timeout_s, was_sent=False) from None
        with closing(connection.sock):  # the response keeps the socket open until it is closed
            try:
                connection.request(method, path, body, headers)
                return connection.getresponse()
            except (OSError, HTTPException) as error:
                if isinstance(error, BadStatusLine) and not isinstance(error, RemoteDisconnected):
                    raise _not_a_coordinator_error(address) from None
                raise _no_answer(error, self._timeout_s, was_sent=True) from None

    def _connect(self, address: _Address, timeout_s: float) -> socket.socket:
        sock = socket.create_connection((address.ip or address.host, address.port), timeout_s)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if self._tls and address.is_tls:
            return self._tls.context().wrap_socket(sock, server_hostname=address.host)
        return sock

    def _error_from_response(self, response: HTTPResponse, method: str) -> RequestError:
        """Convert a non-200 response to the caller's error."""
        payload = self._read(response, method, expects="error")
        text = short(str(payload["error"]))
        if response.status == 401:
            hint = "pass --token-file, or set QUORUMLOG_COORDINATOR_TOKEN"
            return RequestError(f"refused: {text} ({hint})", Exit.REFUSED)
        if (response.status, text) == (404, "404: Not Found"):
            reason = f"{self.address} runs a release without this feature: upgrade the nodes"
            return _UnknownRoute(f"refused: {reason}", Exit.REFUSED)
        if response.status == 404:
            return UnknownTransaction(f"refused: {text}", Exit.REFUSED)
        if payload.get("applied") == "unknown":
            return _outcome_unknown(text)
        if payload.get("applied") == "yes":
            if unmet := _unmet_policy(response):
                return RequestError(unmet, Exit.UNMET)
            return RequestError(f"done, but: {text}", Exit.AFTERWARDS)
        if payload.get("retry"):
            return RequestError(f"unavailable, nothing was changed: {text}", Exit.UNAVAILABLE)
        return RequestError(f"refused: {text}", Exit.REFUSED)

    def _read(self, response: HTTPResponse, method: str, *, expects: str) -> Json:
        try:
            body = response.read(_RESPONSE_BYTES_MAX)
        except (OSError, HTTPException) as error:
            text = f"the response from {self.address} was cut short: {_reason(error)}"
            raise (
                RequestError(text, Exit.UNAVAILABLE) if method == "GET" else _outcome_unknown(text)
            ) from None
        return self._parse(body, expects=expects)

    def _parse(self, body: bytes, *, expects: str) -> Json:
        try:
            payload = json.loads(body)
        except ValueError:
            payload = None
        if not isinstance(payload, dict) or expects not in payload:
            raise _not_a_coordinator_error(self._addresses[0])
        return payload


def _lines(response: HTTPResponse) -> Iterator[bytes]:
    """Yield lines as they arrive. HTTPResponse.readline() would treat a broken stream as a complete one."""
    partial_line = b""
    while chunk := response.read1(_CHUNK_BYTES):
        *lines, partial_line = (partial_line + chunk).split(b"\n")
        yield from lines
        if len(partial_line) > _RESPONSE_BYTES_MAX:
            break
    if partial_line:
        yield partial_line


def _path(gid: str) -> str:
    return f"/v1/transactions/{quote(gid, safe='')}"


def _parse_address(number: int, url: str) -> _Address:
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
    raise UsageError(f"address {number} is not a valid coordinator address: expected a URL like {_EXAMPLE}")


def _resolve(address: _Address) -> list[_Address]:
    """Return an address for each IP address of a name, since the name may resolve to several nodes."""
    try:
        entries = socket.getaddrinfo(address.host, address.port, type=socket.SOCK_STREAM)
    except OSError as error:
        raise _unreachable({address: _no_answer(error, 0, was_sent=False)}) from None
    ips = (socket.getnameinfo(entry[4], socket.NI_NUMERICHOST)[0] for entry in entries)
    return [replace(address, ip=ip) for ip in dict.fromkeys(ips)]


def _client_tls(paths: Sequence[str]) -> ClientTls:
    from quorumlog.tls import ClientTls, TlsFiles  # imported late: the library takes 200 ms

    try:
        return ClientTls(TlsFiles(*(path or None for path in paths)))
    except ValueError as error:
        raise UsageError(str(error)) from None


def _unmet_policy(response: HTTPResponse) -> str | None:
    """Return a warning if the response reports an unmet ack policy, or else None."""
    if response.headers.get("quorumlog-ack-met", "yes") == "yes":
        return None
    from kvstore.client.acks import parse_ack_report  # imported late: it loads the store's client

    ack = parse_ack_report({name.lower(): value for name, value in response.getheaders()})
    return describe_unmet(ack) if ack else None


def _date(response: HTTPResponse) -> datetime:
    from email.utils import parsedate_to_datetime

    try:
        return parsedate_to_datetime(response.headers["Date"]).astimezone()
    except TypeError, ValueError:  # missing or invalid
        return datetime.now(UTC).astimezone()


def _reason(error: Exception, timeout_s: float = 0) -> str:
    if isinstance(error, TimeoutError):
        return f"no answer within {duration(timeout_s)}" if timeout_s else "timed out waiting for more data"
    if isinstance(error, RemoteDisconnected):
        return "the connection was closed without a response"
    if isinstance(error, OSError):
        return (error.strerror or str(error)).lower()
    return short(str(error)) or type(error).__name__


def _no_answer(error: Exception, timeout_s: float, *, was_sent: bool) -> _NoAnswer:
    if isinstance(error, ssl.SSLError):
        from quorumlog.tls import handshake_failure

        if failure := handshake_failure(error):
            return _TlsFailure(failure, was_sent=False)
    return _NoAnswer(_reason(error, timeout_s), was_sent=was_sent)


def _unreachable(failures: Mapping[_Address, _NoAnswer]) -> RequestError:
    hint = "is a coordinator running there? (use --coordinator for another address)"
    if any(isinstance(error, _TlsFailure) for error in failures.values()):
        hint = "nothing was changed (pass --cacert for the CA, and --cert and --key for your certificate)"
    reasons = dict.fromkeys(f"{address}: {error}" for address, error in failures.items())
    return RequestError(f"no answer from {'; '.join(reasons)}; {hint}", Exit.UNAVAILABLE)


def _outcome_unknown(text: str) -> RequestError:
    return RequestError(f"outcome unknown: {text}; check the transaction before you retry", Exit.UNKNOWN)


def _not_a_coordinator_error(address: _Address) -> RequestError:
    text = f"the server at {address} is not a coordinator: is the port right?"
    return RequestError(f"{text} (default: {DEFAULT_PORT})", Exit.REFUSED)
