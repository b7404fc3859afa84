"""Parses and validates the requests of DTM's clients, producing transactions and branches.

Clients in six languages encode the same fields differently. Null values and unknown fields are ignored, with
a warning if a field looks misspelt (`lint`). Any mistake that would change the outcome of a transaction is
rejected before anything is stored, with a message that names the field.
"""

import json
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import lru_cache
from typing import Final, NamedTuple

import orjson

from coordinator.api.fields import Fields, parse
from coordinator.api.messages import Request
from coordinator.errors import BadRequest
from coordinator.models import MODELS
from coordinator.models.orders import Cycle, transitive_reduction
from coordinator.participants.protocol import check_query, is_json_rpc
from coordinator.transaction import DEFAULT_OPTIONS, TWO_PHASE, Branch, Options, Status, Transaction
from quorumlog._protocol import fingerprints
from quorumlog._protocol.commands import read_gid as read_gid
from quorumlog._protocol.commands import read_tags
from quorumlog._protocol.grpc_calls import method_of
from quorumlog._protocol.headers import check_headers
from quorumlog._protocol.limits import REQUEST_BYTES_MAX as REQUEST_BYTES_MAX
from quorumlog._protocol.limits import URL_CHARACTERS_MAX as URL_CHARACTERS_MAX
from quorumlog._protocol.payload_digests import calls_of_steps, read_digests
from quorumlog._protocol.payloads import Payload, read_payload, write_payload
from quorumlog._text.words import plain

STEPS_MAX: Final = 1_000
HEADERS_MAX: Final = 64
REQUEST_TIMEOUT_S_MAX: Final = 3_600
"""Bounded because a new executor waits for the request timeout before retrying a call with an unknown
outcome."""
SECONDS_MAX: Final = 10 * 366 * 86_400
"""Ten years. Anything longer was probably meant as milliseconds."""
CACHED_STEPS_MAX: Final = 16
CACHED_BYTES_MAX: Final = 4_096
"""Longer or larger step lists are not cached, which keeps the cache within a few megabytes."""

type CheckUrl = Callable[[str], object]
"""A function that raises ValueError if the coordinator may not call a URL."""

_PROTOCOLS: Final = frozenset({"", "http", "grpc", "json-rpc"})
_BRANCH_ID: Final = re.compile(r"[A-Za-z0-9_.-]{1,64}")
_NO_CUSTOM_DATA: Final = Fields({}, "custom_data")
_RARE_OPTIONS: Final = (
    "timeout_to_fail",
    "request_timeout",
    "retry_interval",
    "retry_limit",
    "branch_headers",
)
"""All fields that `_options` reads, except `wait_result` and `concurrent`."""

TOPIC_SCHEME: Final = "topic://"


class _Step(NamedTuple):
    """A branch without its payload."""

    branch_id: str
    urls: Mapping[str, str]
    check_back: str
    is_check: bool


def read_body(request: Request) -> Fields:
    compression = request.headers.get("content-encoding", "identity")
    if compression.lower() != "identity":
        raise BadRequest(f"the body is compressed ({plain(compression)}): send it without Content-Encoding")
    if request.fields is None:
        request.fields = Fields(parse(request.body, "the body"), "")
    return request.fields


def read_model(body: Fields) -> str:
    model = body.text("trans_type")
    if model not in MODELS or model == "workflow":  # workflows have their own endpoints
        raise BadRequest("trans_type must be saga, tcc, xa or msg")
    return model


def read_transaction(body: Fields, check_url: CheckUrl) -> Transaction:
    """Parse a transaction. Its status is PREPARED and its times are 0, until the coordinator sets them."""
    model = read_model(body)
    custom_data = body.text("custom_data")
    custom = _NO_CUSTOM_DATA
    if custom_data and model not in TWO_PHASE:
        custom = Fields(parse(custom_data, "custom_data"), "custom_data")
    protocol = body.text("protocol")
    if protocol not in _PROTOCOLS:
        raise BadRequest("protocol must be http, json-rpc or grpc")
    gid = read_gid(body)
    names = body.names
    if "passthrough_headers" in names and body.texts("passthrough_headers"):
        raise BadRequest(
            "passthrough_headers is not supported: put the headers themselves into branch_headers"
        )
    call = {"gid": gid, "trans_type": model}
    branches = _branches(body, call, protocol, check_url)
    transaction = Transaction(gid, model, Status.PREPARED, 0, 0, _options(body, custom, branches), branches)
    transaction.custom_data, transaction.protocol = custom_data, protocol
    if "query_prepared" in names:
        check_back = call | {"branch_id": "00", "op": "msg"}
        transaction.query_prepared = read_url(body, "query_prepared", check_url, check_back)
    if "tags" in names:
        transaction.tags = read_tags(body)
    if fingerprints.FIELD in names:
        transaction.fingerprint_hash = fingerprints.read_hash(body)
    if model != "xa":
        urls = (branch.urls.get("action") or branch.urls.get("then", "") for branch in branches)
        calls = calls_of_steps(urls, [branch.payload for branch in branches])
        transaction.payload_digest, transaction.payload_times = read_digests(body, gid, calls)
    return transaction


def read_branch(body: Fields, model: str, check_url: CheckUrl) -> Branch:
    branch_id = body.text("branch_id")
    if not _BRANCH_ID.fullmatch(branch_id):
        raise BadRequest("branch_id must be 1 to 64 letters, digits, dots, hyphens and underscores")
    call = {"gid": body.text("gid"), "trans_type": model, "branch_id": branch_id}
    forward, back = TWO_PHASE[model]
    # An XA branch uses one URL for both operations.
    names = {op: "url" if model == "xa" else op for op in (back, forward)}
    urls = {op: read_url(body, name, check_url, call | {"op": op}) for op, name in names.items()}
    if model == "xa" and not urls[forward]:  # without a URL, the branch would hold its locks forever
        raise BadRequest("url is missing: the coordinator calls it to commit or roll back the branch")
    return Branch(branch_id, urls, _payload(body.get("data"), body.path("data"), urls.values()))


def _payload(value: object, where: str, urls: Iterable[str]) -> Payload:
    """Return the payload for the calls to `urls`. `where` names it in error messages."""
    payload = read_payload(value, where)
    if payload and isinstance(payload, str) and any(map(method_of, urls)):
        raise BadRequest(
            f'{where} is text, but a gRPC method takes a protobuf message: in JSON, {{"base64": "CAM="}}.'
            " An HTTP URL must begin with http:// or https://"
        )
    return payload


def _branches(body: Fields, call: Mapping[str, str], protocol: str, check_url: CheckUrl) -> list[Branch]:
    model = call["trans_type"]
    steps = body.items("steps")
    if model in TWO_PHASE:
        return []  # they are registered one by one
    if model == "saga" and not steps:
        raise BadRequest("steps is missing: a saga needs at least one")
    if len(steps) > STEPS_MAX:
        raise BadRequest(f"steps: {len(steps)} exceeds the limit of {STEPS_MAX}")
    payloads = body.items("payloads")
    if payloads and len(payloads) != len(steps):
        raise BadRequest(f"payloads: got {len(payloads)} for {len(steps)} steps")
    parsed_steps = _cached_steps(steps, model, check_url) or _read_steps(steps, call, check_url)
    branches = []
    for position, (branch_id, urls, check_back, is_check) in enumerate(parsed_steps):
        where = f"payloads[{position}]" if payloads else f"steps[{position}].data"
        value = payloads[position] if payloads else _step(steps, position).get("data")
        payload = _payload(value, where, urls.values())
        if protocol == "json-rpc" and any(is_json_rpc(protocol, url) for url in urls.values()):
            Fields(parse(payload or "{}", where), where)  # the parameters of the call
        branches.append(Branch(branch_id, urls, payload, check_back, is_check))
    return branches


def _cached_steps(steps: list[object], model: str, check_url: CheckUrl) -> Sequence[_Step]:
    """Parse steps through a cache, since services send the same steps repeatedly. Return an empty sequence if
    the steps are uncacheable or invalid; the caller then uses `_read_steps`."""
    if len(steps) > CACHED_STEPS_MAX:
        return ()
    try:
        text = orjson.dumps(steps)
        # Skip the cache if the steps have a query string (it is validated against the gid), `data` (it
        # differs in every request), or a null (orjson also writes 1e999 as null).
        if len(text) > CACHED_BYTES_MAX or b"?" in text or b'"data"' in text or b"null" in text:
            return ()
        parsed_steps, urls = _parse_steps_json(text, model)
        for url in urls:
            check_url(url)
    except orjson.JSONEncodeError, BadRequest, ValueError:
        return ()
    return parsed_steps


@lru_cache(maxsize=256)
def _parse_steps_json(text: bytes, model: str) -> tuple[Sequence[_Step], Sequence[str]]:
    """Return the parsed steps and their URLs. The caller checks the URLs, since the allow list may change."""
    urls: list[str] = []
    return _read_steps(orjson.loads(text), {"trans_type": model}, urls.append), urls


def _read_steps(steps: Sequence[object], call: Mapping[str, str], check_url: CheckUrl) -> Sequence[_Step]:
    model = call["trans_type"]
    parsed: list[_Step] = []
    for position in range(len(steps)):
        fields = _step(steps, position)
        ops, names = _step_operations(fields, model), fields.names
        allowed_fields = {*ops, "data", "check_back"}
        if not names <= allowed_fields:  # a misspelt `compensate` would silently drop the compensation
            raise BadRequest(
                f"steps[{position}]: {min(names - allowed_fields)} is not one of {', '.join(ops)}"
            )
        if parsed and "then" in parsed[-1].urls and "then" not in ops:
            raise BadRequest(f"steps[{position}] follows a step with `then`, but such steps must come last")
        branch_id = f"{position + 1:02d}"
        call_params = {**call, "branch_id": branch_id}
        if model == "msg" and fields.text("action").startswith(TOPIC_SCHEME):
            urls = {"action": fields.text("action")}
        else:
            urls = {op: read_url(fields, op, check_url, call_params | {"op": op}) for op in ops}
            if "check" in urls:
                urls = {"compensate": "", "action": urls["check"]}
        parsed.append(
            _Step(branch_id, urls, read_url(fields, "check_back", check_url, call_params), "check" in ops)
        )
    return parsed


def _step(steps: Sequence[object], position: int) -> Fields:
    return Fields(steps[position], f"steps[{position}]")


def _step_operations(step: Fields, model: str) -> tuple[str, ...]:
    """Return the names of a step's URL fields."""
    if model != "saga":
        return ("action",)
    if step.text("then"):
        return ("then", "instead") if "instead" in step.names else ("then",)
    return ("check",) if step.text("check") else ("compensate", "action")


def read_url(fields: Fields, name: str, check_url: CheckUrl, call_params: Mapping[str, str]) -> str:
    """Read and validate a URL field. `call_params` are the query parameters that calls will add to it."""
    url = plain(fields.text(name))
    if not url:
        return ""
    if len(url) > URL_CHARACTERS_MAX:
        raise BadRequest(f"{fields.path(name)} is longer than {URL_CHARACTERS_MAX} characters")
    try:
        check_url(url)
        if "?" in url:
            check_query(url, call_params)
    except ValueError as error:
        raise BadRequest(f"{fields.path(name)}: {error}") from None
    return url


def read_options(body: Fields) -> Options:
    return _options(body, _NO_CUSTOM_DATA, ())


def _options(body: Fields, custom: Fields, branches: Sequence[Branch]) -> Options:
    if custom is _NO_CUSTOM_DATA and body.names.isdisjoint(_RARE_OPTIONS) and not body.flag("concurrent"):
        return DEFAULT_OPTIONS[body.flag("wait_result")]
    is_concurrent = custom.flag("concurrent") or body.flag("concurrent")
    steps = sum("then" not in branch.urls for branch in branches)
    return Options(
        wait_result=body.flag("wait_result"),
        timeout_to_fail_s=body.number("timeout_to_fail", SECONDS_MAX),
        request_timeout_s=body.number("request_timeout", REQUEST_TIMEOUT_S_MAX),
        retry_interval_s=body.number("retry_interval", SECONDS_MAX),
        retry_limit=body.number("retry_limit", 1_000_000),
        branch_headers=_headers(body),
        concurrent=is_concurrent,
        orders=_orders(custom, steps) if is_concurrent else {},
        delay_s=custom.number("delay", SECONDS_MAX),
        passes_results=custom.flag("results"),
    )


def _orders(custom: Fields, steps: int) -> Mapping[int, tuple[int, ...]]:
    """Return the dependencies of each step. Reject a cycle, which would deadlock the saga."""
    orders: dict[int, set[int]] = {}
    numbers = {str(step): step for step in range(steps)}
    valid_steps = {*numbers.values()}
    for name, earlier in custom.mapping("orders").items():
        if name not in numbers or not isinstance(earlier, list):
            raise BadRequest(f"custom_data.orders: {name!r} must be a step number that maps to a list")
        if {*map(type, earlier)} - {int} or not valid_steps.issuperset(earlier):
            raise BadRequest(f"custom_data.orders.{name} must list step numbers from 0 to {steps - 1}")
        orders[numbers[name]] = {*earlier}
    try:
        return transitive_reduction(orders, steps)
    except Cycle as error:
        raise BadRequest(f"custom_data.orders has a dependency cycle: {error}") from None


def _headers(body: Fields) -> Mapping[str, str]:
    if "branch_headers" not in body.names:
        return {}
    headers = body.text_mapping("branch_headers")
    if len(headers) > HEADERS_MAX:
        raise BadRequest(f"branch_headers: {len(headers)} exceeds the limit of {HEADERS_MAX}")
    try:
        check_headers(headers)
    except ValueError as error:
        raise BadRequest(str(error)) from None
    return headers


def check_new_message(message: Transaction) -> None:
    """Raise BadRequest if a message has no steps. Only a prepared message's submit may omit them."""
    if not message.branches:
        raise BadRequest("steps is missing: a message needs at least one")


def check_limits(branches: Sequence[Branch]) -> None:
    """Raise BadRequest if there are too many steps, or if they are larger than a request may be."""
    if len(branches) > STEPS_MAX:
        raise BadRequest(f"steps: {len(branches)} exceeds the limit of {STEPS_MAX}")
    steps = [(*branch.urls.values(), write_payload(branch.payload)) for branch in branches]
    size = len(json.dumps(steps, ensure_ascii=False).encode())
    if size > REQUEST_BYTES_MAX:
        raise BadRequest(f"steps and payloads total {size} bytes, over the limit of {REQUEST_BYTES_MAX}")


def targets_topic(branch: Branch) -> bool:
    return branch.urls["action"].startswith(TOPIC_SCHEME)


def expand_topics(branches: Iterable[Branch], topics: Mapping[str, Iterable[str]]) -> list[Branch]:
    """Return the steps of a message with its topics replaced by URLs. `topics` maps names to URLs."""
    resolved = []
    for branch in branches:
        if not targets_topic(branch):
            resolved.append(branch)
            continue
        name = branch.urls["action"].removeprefix(TOPIC_SCHEME)
        urls = list(topics.get(name, ()))
        if not urls:
            raise BadRequest(f"nobody subscribes to the topic {name!r}")
        for number, url in enumerate(urls, 1):
            branch_id = branch.branch_id if len(urls) == 1 else f"{branch.branch_id}-{number:02d}"
            resolved.append(replace(branch, branch_id=branch_id, urls={"action": url}))
    return resolved
