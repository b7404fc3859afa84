"""The OpenAPI file has every route of the coordinator, every field of its answers, and what generators need.

tests/coordinator/api/conftest.py compares the responses of all tests there with it.
"""

import json
import re
from dataclasses import asdict
from typing import Any
from unittest.mock import Mock

import pytest

from coordinator.api import views
from coordinator.api.answers import answer
from coordinator.api.app import api_routes
from coordinator.api.messages import Request
from coordinator.api.searches import FILTERS
from coordinator.reasons import Reason
from coordinator.transaction import Attempt, Result
from coordinator.workflows.responses import Location
from tests.coordinator.samples import DEGRADED, FULL, SAGA
from tests.support.coordinator.idle import FAILING, idle_coordinator, submitted
from tests.support.coordinator.openapi import API, OTHER_NAMES, mismatches_of_response, resolved
from tests.support.coordinator.serving import SETTINGS

ONLY_AFTER_ACTIONS = {"ack", "effects", "is_retried", "was_needless"}
OPERATIONS = [operation for methods in API["paths"].values() for operation in methods.values()]


def test_it_has_every_route() -> None:
    routes = {(route.method.lower(), route.path) for route in api_routes(Mock(), SETTINGS)}
    described = {(method, path) for path, methods in API["paths"].items() for method in methods}
    assert {pair for pair in routes if pair[1] not in OTHER_NAMES} == described


def test_it_has_every_filter() -> None:
    parameters = API["paths"]["/v1/transactions"]["get"]["parameters"]
    assert {each["$ref"].rpartition("/")[2] for each in parameters} == set(FILTERS)


async def test_it_has_every_field() -> None:
    attempt = Attempt(1, "01", "action", "n1", 1, 1, 1, Result.DONE)
    async with idle_coordinator() as coordinator:
        coordinator.waits_for = lambda _: FAILING
        coordinator.location = lambda _: Location("shop", "p1")
        coordinator.reason = lambda _: Reason("01/action, pay: 6 failures in a row, the last one: OSError")
        details = views.details(FULL, [attempt], coordinator, with_payloads=True)
        details |= views.shown_payloads(submitted(SAGA), is_hidden=False)
        explanation = details["explanation"]
        explanation["compensations"] = explanation["left_standing"] = explanation["steps"]
        state = views.state(coordinator.state(), "1.2.3", {"a key": "its problem"})
    for schema, value in (("Transaction", details), ("Status", state)):
        fields = described(API["components"]["schemas"][schema])
        assert fields_of(value) == {name: fields[name] for name in fields.keys() - ONLY_AFTER_ACTIONS}, schema


def test_it_has_every_field_of_the_cluster() -> None:
    assert fields_of(asdict(DEGRADED)) == described(API["components"]["schemas"]["Cluster"])


def test_every_operation_has_an_id_of_its_own() -> None:
    assert len({operation["operationId"] for operation in OPERATIONS}) == len(OPERATIONS)


def test_every_response_has_a_schema() -> None:
    for operation in OPERATIONS:
        for status, response in operation["responses"].items():
            [content] = resolved(response)["content"].values()
            assert resolved(content["schema"])["type"], (operation["operationId"], status)


def test_every_integer_has_64_bits() -> None:
    formats = re.findall(r'"type": \[?"integer"(?:, "null"\])?(, "format": "int64")?', json.dumps(API))
    assert len(formats) == json.dumps(API).count('"integer"')
    assert all(formats)


@pytest.mark.parametrize(
    ("status", "content", "mismatch"),
    [
        (200, {"new": 1}, ".new is not described"),
        (200, {"timeline": [{"epoch": None}]}, ".timeline[].epoch is NoneType, not integer"),
        (200, {"status": "lost"}, ".status is 'lost', which its enum lacks"),
        (409, {}, " with application/json is not described"),
    ],
)
def test_a_response_that_it_does_not_describe_is_noticed(status, content, mismatch) -> None:
    found = mismatches_of_response(Request("GET", "/v1/transactions/g"), answer(content, status))
    assert [*found] == [f"getTransaction {status}{mismatch}"]


def fields_of(value: Any) -> Any:
    """Return the names in a JSON value, with those of the values below."""
    if isinstance(value, list):
        return fields_of(value[0]) if value else {}
    return {name: fields_of(each) for name, each in value.items()} if isinstance(value, dict) else {}


def described(schema: dict[str, Any]) -> Any:
    """Return the same for all values that a schema describes."""
    schema = schema.get("items", schema)
    schema = schema.get("anyOf", [schema])[0]
    if "$ref" in schema:
        schema = API["components"]["schemas"][schema["$ref"].rpartition("/")[2]]
    return {name: described(each) for name, each in schema.get("properties", {}).items()}
