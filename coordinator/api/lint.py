"""Finds probable mistakes in valid requests, and validates a request offline.

Unknown fields are not errors: DTM's clients send extra fields, and later releases of our library may too.
Only a field that resembles a known one gets a warning, since a misspelling would otherwise be ignored
silently. For a correct request, this costs one set comparison.
"""

import json
from collections.abc import Mapping
from dataclasses import replace
from difflib import get_close_matches
from functools import lru_cache
from typing import Final

from coordinator import payloads
from coordinator.api import bodies
from coordinator.api.answers import dtm_answer
from coordinator.api.fields import Fields, parse_object
from coordinator.api.messages import Request, Response
from coordinator.api.routes import Route
from coordinator.errors import BadRequest
from coordinator.models.orders import sequential, transitive_dependencies
from coordinator.participants.allowed import parse_participant_url
from coordinator.participants.grpc_protocol import check_metadata
from coordinator.transaction import Options, Transaction
from quorumlog._protocol import fingerprints
from quorumlog._protocol.headers import size_problem

UNKNOWN_MAX: Final = 16
"""How many unknown fields of an object are examined. Each takes about 0.1 ms the first time."""
NAME_CHARACTERS_MAX: Final = 32
"""A longer name cannot resemble a known field."""
CACHED_CHARACTERS_MAX: Final = 1_024
"""A longer `custom_data` is parsed every time, which keeps the cache small."""
SIMILARITY_MIN: Final = 0.75
"""Low enough to match a four-letter word with two letters transposed."""


def lint(request: bytes) -> list[str]:
    """Return the error and warnings that submitting this request would produce. Checks that need a cluster
    (the allow list, topics and id conflicts) are skipped."""
    if len(request) > bodies.REQUEST_BYTES_MAX:
        return [f"the request exceeds the limit of {bodies.REQUEST_BYTES_MAX} bytes"]
    misspelt = []
    try:
        body = Fields({"gid": "any", **parse_object(request, "the file")}, "")  # templates have no id
        misspelt = misspelt_fields(body)
        transaction = bodies.read_transaction(body, parse_participant_url)
        if transaction.model == "msg":
            bodies.check_new_message(transaction)
        if problem := size_problem(transaction.options.branch_headers):
            raise BadRequest(problem)
        payloads.check(transaction)
        check_metadata(transaction)
    except (BadRequest, ValueError) as error:
        return [str(error), *misspelt]
    return misspelt + probable_mistakes(body, transaction)


def probable_mistakes(body: Fields, transaction: Transaction) -> list[str]:
    """Return a warning for each probable mistake. `transaction` is the parsed form of `body`."""
    can_compensate_all = all([branch.urls.get("compensate") for branch in transaction.branches])
    warnings = [] if can_compensate_all else late_refusals(body, transaction.options)
    return warnings + literal_results(transaction)


def literal_results(transaction: Transaction) -> list[str]:
    """Warn of `$result` references that will be sent literally, because the saga did not opt in."""
    if transaction.model != "saga" or transaction.options.passes_results:
        return []
    return [
        f'the payload of step {branch.branch_id} is sent with a literal {{"$result": ...}}. To fill in the'
        ' result, set passes_results=True in Python, or "results": true in custom_data'
        for branch in transaction.branches
        if payloads.has_reference(branch.payload)
    ]


def late_refusals(body: Fields, options: Options) -> list[str]:
    """Warn of saga steps that have no compensation, although another step can still refuse after them."""
    if body.text("trans_type") != "saga":
        return []
    steps = [Fields(step, f"steps[{position}]") for position, step in enumerate(body.items("steps"))]
    steps = [step for step in steps if not step.text("then")]
    if not any(map(_lacks_compensation, steps)):
        return []
    orders = options.orders if options.concurrent else sequential(len(steps))
    warnings = []
    for position, dependencies in enumerate(transitive_dependencies(orders, len(steps))):
        # A bit mask of the steps that may run after this one, with step 0 as the lowest bit.
        later_steps = (1 << len(steps)) - 1 & ~dependencies & ~(1 << position)
        if later_steps and _lacks_compensation(steps[position]):
            other = steps[(later_steps & -later_steps).bit_length() - 1]
            warnings.append(
                f"{steps[position].path('action')} has no compensate, and would stay done if"
                f" {other.path('')[:-1]} refused. Add one, or run it after the steps as `then`. If it"
                " changes nothing, declare it as `check`"
            )
    return warnings


def _lacks_compensation(step: Fields) -> bool:
    return bool(step.text("action")) and not step.text("compensate")


def _names(text: str) -> frozenset[str]:
    return frozenset(text.split())


DTM_FIELDS: Final = _names(
    "gid trans_type steps payloads query_prepared tags timeout_to_fail request_timeout retry_interval"
    " retry_limit branch_headers passthrough_headers wait_result concurrent protocol custom_data"
    " branch_id confirm cancel url data op status rollback_reason req_extra payload_digest fingerprint_hash"
    " committed_digest accepts_digest payload_times"
)
"""The fields of all of DTM's requests, since its clients send the same object to each endpoint."""
_IGNORED: Final = _names("try dtm id retry_count bin_payloads branch_prefix sub_branch_id")
"""Other fields that DTM's clients send. They are neither warned about nor suggested."""
_CUSTOM_DATA: Final = _names("concurrent orders delay results name data")
_CALL: Final = _names("service process function arguments at_once per_minute")
_START: Final = _CALL | _names(
    "gid tags fingerprint payload_digest canonical_hash canonical_payload_digest fingerprint_hash"
    " payload_times"
)
_DELIVERY: Final = _names("service process gid data")

FIELDS: Final[Mapping[str, frozenset[str]]] = {
    **{
        f"/api/dtmsvr/{name}": DTM_FIELDS
        for name in _names(
            "prepare submit abort registerBranch registerTccBranch registerXaBranch prepareWorkflow"
        ).union(fingerprints.ENDPOINTS.values())
    },
    "/v1/workflows/start": _START,
    "/v1/workflows/start_with_fingerprint": _START,
    "/v1/workflows/schedule": _CALL | _names("schedule cron zone missed"),
    "/v1/workflows/send": _DELIVERY | _names("event"),
    "/v1/workflows/message": _DELIVERY | _names("name message_id earlier_id"),
    "/v1/workflows/cancel": _DELIVERY,
}
"""The known fields by path, for hand-written requests that have optional fields. The worker protocol is
omitted, because only our library uses it."""


def misspelt_fields(body: Fields, known: frozenset[str] = DTM_FIELDS) -> list[str]:
    names = body.names
    warnings = [] if known.issuperset(names) else _warnings(body, known)
    if "custom_data" in names and isinstance(text := body.get("custom_data"), str):
        warnings += (_check_cached if len(text) <= CACHED_CHARACTERS_MAX else _check_custom_data)(text)
    return warnings


def _check_custom_data(text: str) -> tuple[str, ...]:
    try:
        return tuple(_warnings(Fields(parse_object(text, "custom_data"), "custom_data"), _CUSTOM_DATA))
    except BadRequest:  # TCC and XA allow arbitrary text in custom_data
        return ()


_check_cached: Final = lru_cache(maxsize=256)(_check_custom_data)


def _warnings(fields: Fields, known: frozenset[str]) -> list[str]:
    unknown = [name for name in fields.names if name not in known and len(name) <= NAME_CHARACTERS_MAX]
    return [
        f"the unknown field {fields.path(name)!r} is ignored: did you mean {suggestion!r}?"
        for name in unknown[:UNKNOWN_MAX]
        if (suggestion := _likely_field(name, known)) and suggestion not in fields.names
    ]


@lru_cache(maxsize=1_024)
def _likely_field(name: str, known: frozenset[str]) -> str | None:
    """Return the known field that an unknown one resembles; None if none."""
    [nearest] = get_close_matches(name.lower(), known | _IGNORED, n=1, cutoff=SIMILARITY_MIN) or [""]
    return nearest if nearest in known else None


def with_spelling_check(route: Route) -> Route:
    """Wrap a route to report misspelt fields, in the response's `warnings` or in its error."""
    known, handler = FIELDS.get(route.path), route.handler
    if known is None:
        return route

    async def handle(request: Request) -> Response:
        try:
            response = await handler(request)
        except BadRequest as error:
            if request.fields and (warnings := misspelt_fields(request.fields, known)):
                raise BadRequest(f"{error} ({' '.join(warnings)})") from None
            raise
        if request.fields and (warnings := misspelt_fields(request.fields, known)):
            return _with_warnings(response, warnings)
        return response

    return route._replace(handler=handle)


def _with_warnings(response: Response, warnings: list[str]) -> Response:
    assert isinstance(response.body, bytes)
    content = json.loads(response.body)
    content["warnings"] = [*warnings, *content.get("warnings", ())]
    # DTM's clients look for the words FAILURE and ONGOING, which only an error may have.
    body = dtm_answer(content).body if response.status == 200 else json.dumps(content).encode()
    return replace(response, body=body)
