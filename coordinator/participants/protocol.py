"""The protocol between the coordinator and participants: DTM's rules for HTTP and JSON-RPC.

The query string identifies the call: gid, trans_type, branch_id, op. The HTTP status gives the result. 2xx is
success, unless the body says otherwise (`parse_result`). 409 is a refusal, and 425 means that the
participant is still working. Any other status leaves the outcome unknown, and the call is retried; the body
is then ignored, because an error page may contain any text.
"""

import json
import re
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, Final, NamedTuple
from urllib.parse import parse_qs, parse_qsl, quote, urljoin

from coordinator.participants.target import Target, parse_url
from coordinator.transaction import Result
from quorumlog._protocol import fingerprints, payload_digests, redeliveries
from quorumlog._protocol.answers import UNCLEAR, parse_result, verdict
from quorumlog._protocol.grpc_calls import method_of
from quorumlog._protocol.headers import check_headers
from quorumlog._protocol.payloads import Payload, as_bytes
from quorumlog._protocol.signing import Keys, signature_headers

_UNRESERVED: Final = re.compile(r"[A-Za-z0-9_.~-]*")
"""Text that needs no percent-encoding. Most ids match, and matching is cheaper than quoting."""

_ESCAPES: Final = re.compile(r"\\\\|(?:\\u(?!00[0-7])[0-9a-fA-F]{4})+")
"""In JSON: an escaped backslash, or escaped non-ASCII characters."""

_DEFAULT_HEADERS: Final = {
    "accept": "Accept: */*\r\n",
    "user-agent": "User-Agent: quorumlog\r\n",
    "content-type": "Content-Type: application/json\r\n",
}
"""The initiator of a transaction may override these."""
_DEFAULT_LINES: Final = "".join(_DEFAULT_HEADERS.values())

RESULTS: Final = {"SUCCESS": Result.DONE, "FAILURE": Result.REFUSED, "ONGOING": Result.ONGOING}
_COMMON_SUCCESS_BODIES: Final = ("", "{}", '{"dtm_result":"SUCCESS"}', '{"dtm_result": "SUCCESS"}')
"""The most common response bodies. They count as success without being parsed."""
_JSON_RPC_CODES: Final = {-32901: "FAILURE", -32902: "ONGOING"}


@dataclass(slots=True)  # `frozen` would make construction three times as slow
class Request:
    """A request to a participant: a single attempt of a call."""

    url: str
    gid: str
    trans_type: str
    branch_id: str
    op: str
    payload: Payload
    headers: Mapping[str, str]
    timeout_s: float
    """The timeout for the whole call, from resolving the name to the last byte of the response."""
    epoch: int
    """The executor's epoch. A participant can use it as a fencing token against a replaced executor."""
    attempt: int
    protocol: str = ""
    digest: str = ""
    """The payload digest, or "". The participant's barrier uses it to tell a retry from a reused `gid`."""
    fingerprint_hash: str = ""
    """The hash of the fingerprint that the initiator supplied to identify the work, or "". The barrier
    compares it instead of the digest if it has stored one too."""
    extra_parameters: Mapping[str, str] | None = None
    """Additional query parameters for the barrier, such as those that identify an earlier attempt."""
    is_action_done: bool = False
    """For a compensation: whether its action is done, by its participant or by hand."""
    is_idempotent: bool = True
    """Whether the call can safely be resent. False if the step has a check-back URL to query first."""
    needs_new_connection: bool = False
    """Whether to open a new connection instead of reusing an idle one, which may be stale."""

    def is_post(self) -> bool:
        """Return whether to use POST. DTM's participants expect it for XA calls, even with no payload."""
        return bool(self.payload) or is_json_rpc(self.protocol, self.url) or self.trans_type == "xa"


@dataclass(slots=True)  # as above
class Answer:
    """The outcome of an attempt."""

    result: Result
    status: int | None
    """The HTTP status; None if there was no response, or if the call used gRPC."""
    detail: str
    """A human-readable reason, if the call did not succeed."""
    duration_ms: int
    body: str
    """The response body if the call succeeded; otherwise ""."""
    was_sent: bool = True
    """Whether the request may have reached the participant. If not, the failure counts against the circuit
    breaker of the participant's address rather than that of the endpoint."""
    retry_after_s: float = 0.0
    """The delay that the participant requested with `Retry-After`, or 0."""
    digest: str = ""
    """A copy of `Request.digest`. If it is not the transaction's own, the call queried an earlier attempt."""
    was_stale: bool = False
    """Whether a reused connection failed immediately. The request was probably lost, and was not resent."""
    is_unclear: bool = False
    """Whether the response could mean either success or refusal. If so, `result` is BAD_ANSWER."""


class ParsedResponse(NamedTuple):
    """The fields of an `Answer` that are derived from the response."""

    result: Result
    status: int | None
    detail: str = ""
    body: str = ""
    retry_after_s: float = 0.0
    is_unclear: bool = False


def is_json_rpc(protocol: str, url: str) -> bool:
    return protocol == "json-rpc" and "method" in url and not method_of(url)


def check_query(url: str, call: Mapping[str, str]) -> None:
    """Raise ValueError if the URL's own query conflicts with the parameters in `call`, which are added to it.

    Some frameworks take the first of two parameters with the same name, others the last. So a barrier could
    mistake an action for another operation, and the action would never be compensated.
    """
    query = parse_url(url).query
    for name, value in parse_qsl(query, keep_blank_values=True) if query else ():
        if value != call.get(name.lower(), value):
            raise ValueError(
                f"the url has a parameter {name}, which the coordinator adds itself. Rename your parameter"
            )


def build_request(request: Request, target: Target, keys: Keys = ()) -> bytes:
    """Return the HTTP request for a call to `target`, signed with `keys`. Raises ValueError."""
    path, headers, extra_lines = target.path, request.headers, ""
    is_rpc = is_json_rpc(request.protocol, request.url)
    body = _json_rpc_call(request, target) if is_rpc else as_bytes(request.payload)
    if keys or not is_rpc:  # JSON-RPC has the ids in its body, but `webhook-id` is derived from the query
        call = f"gid={_quote(request.gid)}&"
        call += _call_parameters(request.trans_type, request.branch_id, request.op)
        if request.digest:
            call += f"&{payload_digests.PARAMETER}={_quote(request.digest)}"
        if request.fingerprint_hash:
            call += f"&{fingerprints.PARAMETER}={_quote(request.fingerprint_hash)}"
        if request.extra_parameters:
            query, extra_headers = redeliveries.query_and_headers(
                request.extra_parameters, is_signed=bool(keys)
            )
            call += "".join(f"&{name}={_quote(value)}" for name, value in query.items())
            extra_lines = "".join(f"{name}: {value}\r\n" for name, value in extra_headers.items())
        if request.is_action_done and not keys:
            call += f"&{redeliveries.ACTION_DONE}=1"
        if not target.query.endswith(call):  # after a redirect, the query may already have it
            path += f"{'&' if target.query else '?'}{call}"
    method, length = ("POST", f"Content-Length: {len(body)}\r\n") if request.is_post() else ("GET", "")
    if keys:
        url = f"//{target.authority}{path}"
        signature = signature_headers(keys, method, url, {}, body, is_action_done=request.is_action_done)
        extra_lines += "".join(f"{name}: {value}\r\n" for name, value in signature.items())
        headers = {name: value for name, value in headers.items() if name.lower() not in signature}
    head = (
        f"{method} {path} HTTP/1.1\r\n"
        f"Host: {target.authority}\r\n"
        "Accept-Encoding: identity\r\n"
        f"x-quorumlog-epoch: {request.epoch}\r\n"
        f"x-quorumlog-attempt: {request.attempt}\r\n"
        f"{extra_lines}{_header_lines(headers)}{length}\r\n"
    )
    return head.encode() + body


def _header_lines(headers: Mapping[str, str]) -> str:
    """Return the initiator's headers, plus any defaults it did not override. Raises ValueError."""
    if not headers:
        return _DEFAULT_LINES
    check_headers(headers)
    missing = _DEFAULT_HEADERS.keys() - {name.lower() for name in headers}
    lines = [_DEFAULT_HEADERS[name] for name in missing]
    return "".join(lines + [f"{name}: {value}\r\n" for name, value in headers.items()])


def redirect(request: Request, target: Target, status: int, location: str) -> Target | None:
    """Return the target of a redirect from `target`; None if following it is not safe.

    The method and the server must stay the same. A 308 may lead to any path on that server. Other redirects
    may only add or remove slashes, as frameworks do: anything else could be a login page, which returns 200
    without doing the work.
    """
    if status not in (301, 302, 307, 308) or not location:
        return None
    try:
        destination = parse_url(urljoin(target.url, location))
    except ValueError:
        return None
    if (destination.scheme, destination.host, destination.port) != (target.scheme, target.host, target.port):
        return None
    only_slashes_differ = _path(destination).replace("/", "") == _path(target).replace("/", "")
    keeps_method = status in (307, 308) or not request.is_post()
    if not keeps_method or not (only_slashes_differ or status == 308):
        return None
    return (
        destination
        if destination.query or not target.query
        else parse_url(f"{destination.url}?{target.query}")
    )


def _path(target: Target) -> str:
    return target.url.partition("?")[0]


@lru_cache(maxsize=4096)
def _call_parameters(trans_type: str, branch_id: str, op: str) -> str:
    """Return the part of the query string that does not depend on the `gid`, and so can be cached."""
    return f"trans_type={_quote(trans_type)}&branch_id={_quote(branch_id)}&op={_quote(op)}"


def _quote(text: str) -> str:
    is_plain = (text.isascii() and text.isalnum()) or _UNRESERVED.fullmatch(text)
    return text if is_plain else quote(text, safe="")


def _json_rpc_call(request: Request, target: Target) -> bytes:
    payload = as_bytes(request.payload).decode().strip("\ufeff \t\r\n") or "{}"
    params = _parse_json(payload)
    if not isinstance(params, dict):
        raise ValueError("the payload of a JSON-RPC call must be a JSON object")
    call = {
        "gid": request.gid,
        "trans_type": request.trans_type,
        "branch_id": request.branch_id,
        "op": request.op,
    }
    # Splice the fields into the payload's text: parsing and serializing it would round its numbers.
    text = f"{payload[:-1]}{', ' if params else ''}{json.dumps(call)[1:]}"
    method = parse_qs(target.query).get("method", [""])[0]
    call_id = f"{request.gid}/{request.branch_id}/{request.op}/{request.attempt}"
    head = json.dumps({"jsonrpc": "2.0", "method": method, "id": call_id})
    return f'{head[:-1]}, "params": {text}}}'.encode()


def reason(status: int, body: str) -> str:
    """Return a response's error message: its JSON `message` field, or else its status and body."""
    with suppress(ValueError):
        parsed = _parse_json(body)
        if isinstance(parsed, dict) and isinstance(parsed.get("message"), str):
            return str(parsed["message"])
        body = _ESCAPES.sub(_decode_escapes, body)
    return f"HTTP {status}: {body}"


def _decode_escapes(escapes: re.Match[str]) -> str:
    """Decode JSON escapes if they represent printable non-ASCII characters."""
    text: str = json.loads(f'"{escapes[0]}"')
    return text if text.isprintable() and not text.isascii() else escapes[0]


def classify(status: int, body: str | None, *, is_json_rpc: bool = False) -> Result:
    """Map an HTTP response to a call result. `body` is None if it could not be read."""
    return RESULTS.get(_verdict(status, body, is_json_rpc), Result.BAD_ANSWER)


def is_unclear_response(status: int, body: str | None, *, is_json_rpc: bool = False) -> bool:
    """Return whether a response could mean either success or refusal. An error response is not unclear."""
    return _verdict(status, body, is_json_rpc) == UNCLEAR


def _verdict(status: int, body: str | None, is_json_rpc: bool) -> str:
    if is_json_rpc and 200 <= status < 300 and body is not None:
        return _json_rpc_verdict(body)
    return "SUCCESS" if status == 200 and body in _COMMON_SUCCESS_BODIES else verdict(status, body)


def _json_rpc_verdict(body: str) -> str:
    try:
        parsed = _parse_json(body)
    except ValueError:
        return UNCLEAR
    if not isinstance(parsed, dict):
        return UNCLEAR
    error = parsed.get("error")
    if error is None:
        return parse_result(body, field="result" if "result" in parsed else "")
    if not isinstance(error, dict):
        return ""
    for code, meaning in _JSON_RPC_CODES.items():
        if error.get("code") == code:
            return meaning
    keyword = parse_result(str(error.get("message")))  # DTM itself decides by the keyword in the message
    return keyword if keyword in ("FAILURE", "ONGOING") else ""


def _parse_json(text: str) -> Any:
    """Parse JSON. Raises ValueError if it is invalid or nested too deeply."""
    try:
        return json.loads(text.removeprefix("\ufeff"))
    except RecursionError:
        raise ValueError("the JSON is nested too deeply") from None
