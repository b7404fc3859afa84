"""The OpenAPI file has every route of the coordinator, and every field of its answers."""

from __future__ import annotations

import json
from dataclasses import asdict
from typing import Any
from unittest.mock import Mock

from coordinator.api import views
from coordinator.api.app import api_routes
from coordinator.api.searches import FILTERS
from coordinator.transaction import Attempt, Result
from coordinator.workflows import Whereabouts
from tests.coordinator.samples import DEGRADED, FULL
from tests.support import ROOT
from tests.support.coordinator.idle import FAILING, idle_coordinator
from tests.support.coordinator.serving import SETTINGS

API = json.loads((ROOT / "docs/reference/coordinator.openapi.json").read_text())
OTHER_NAMES = {f"/api/dtmsvr/register{model}Branch" for model in ("Tcc", "Xa")}
OTHER_NAMES |= {f"/api/dtmsvr/{name}WithFingerprint" for name in ("prepare", "submit")}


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
        coordinator.whereabouts = lambda _: Whereabouts("shop", "p1")
        details = views.details(FULL, [attempt], coordinator, with_payloads=True)
        state = views.state(coordinator.state(), "1.2.3", {"a key": "its problem"})
    for schema, value in (("Transaction", details), ("Status", state)):
        assert fields_of(value) == described(API["components"]["schemas"][schema]), schema


def test_it_has_every_field_of_the_cluster() -> None:
    assert fields_of(asdict(DEGRADED)) == described(API["components"]["schemas"]["Cluster"])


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
