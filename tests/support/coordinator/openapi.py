"""Compares the coordinator's responses with the OpenAPI file.

It is as strict as a generated client, which is more than JSON Schema asks for: a field that the file lacks is
a mismatch, and so is an integer that does not fit its format.
"""

import json
from collections.abc import Iterator
from datetime import datetime
from functools import cache
from typing import Any
from urllib.parse import unquote

from coordinator.api.answers import answer_error
from coordinator.api.app import Server
from coordinator.api.messages import Request, Response
from coordinator.errors import CoordinatorError
from tests.support import ROOT

PATH = ROOT / "docs/reference/coordinator.openapi.json"
API = json.loads(PATH.read_text("utf-8"))
OTHER_NAMES = {
    **{f"/api/dtmsvr/register{model}Branch": "/api/dtmsvr/registerBranch" for model in ("Tcc", "Xa")},
    **{f"/api/dtmsvr/{name}WithFingerprint": f"/api/dtmsvr/{name}" for name in ("prepare", "submit")},
}
DEFAULT_STATUSES = (413, 429, 500)
"""What an operation's `default` response stands for."""

_TYPES = {
    dict: {"object"},
    list: {"array"},
    str: {"string"},
    bool: {"boolean"},
    int: {"integer", "number"},
    float: {"number"},
    type(None): {"null"},
}


def resolved(part: dict[str, Any]) -> dict[str, Any]:
    while "$ref" in part:
        _, _, kind, name = part["$ref"].split("/")
        part = API["components"][kind][name]
    return part


@cache
def operation_of(method: str, path: str) -> dict[str, Any] | None:
    given = [unquote(each) for each in OTHER_NAMES.get(path, path).split("/")]
    for template, operations in API["paths"].items():
        parts = template.split("/")
        if len(parts) == len(given) and all(a == b or "{" in a for a, b in zip(parts, given, strict=True)):
            return operations.get(method.lower())
    return None


def mismatches(schema: dict[str, Any], value: Any, where: str) -> Iterator[str]:
    schema = resolved(schema)
    if choices := schema.get("anyOf") or schema.get("oneOf"):
        yield from min(([*mismatches(each, value, where)] for each in choices), key=len)
        return
    types = schema.get("type", [*_TYPES[type(value)]])
    if _TYPES[type(value)].isdisjoint([types] if isinstance(types, str) else types):
        yield f"{where} is {type(value).__name__}, not {types}"
    elif value not in schema.get("enum", [value]):
        yield f"{where} is {value!r}, which its enum lacks"
    elif isinstance(value, list):
        for item in value:
            yield from mismatches(schema.get("items", {}), item, f"{where}[]")
    elif isinstance(value, dict) and "properties" in schema:
        yield from (f"{where}.{name} is missing" for name in schema.get("required", ()) if name not in value)
        for name, field in value.items():
            if name in schema["properties"]:
                yield from mismatches(schema["properties"][name], field, f"{where}.{name}")
            else:
                yield f"{where}.{name} is not described"
    elif isinstance(value, int) and schema.get("format") == "int64" and abs(value) >= 2**63:
        yield f"{where} exceeds 64 bits"
    elif isinstance(value, str) and schema.get("format") == "date-time":
        assert datetime.fromisoformat(value).tzinfo, where


def mismatches_of_response(request: Request, response: Response) -> Iterator[str]:
    """A request for which the file has no operation is not judged, nor is the body of a stream."""
    if (operation := operation_of(request.method, request.path)) is None:
        return
    where = f"{operation['operationId']} {response.status}"
    status = "default" if response.status in DEFAULT_STATUSES else str(response.status)
    content = resolved(operation["responses"].get(status, {})).get("content", {})
    if response.media_type not in content:
        yield f"{where} with {response.media_type} is not described"
    elif isinstance(response.body, bytes):
        yield from mismatches(content[response.media_type]["schema"], json.loads(response.body), where)


def check_responses(monkeypatch: Any) -> set[str]:
    """Check every response of the servers that are built from now on. Return the set for the mismatches."""
    found, initialize = set(), Server.__init__

    def checked(begin):
        def checked_begin(request):
            def check(error):
                found.update(mismatches_of_response(request, answer_error(error, request)))

            async def handle(request):
                try:
                    response = await handler(request)
                except CoordinatorError as error:
                    check(error)
                    raise
                found.update(mismatches_of_response(request, response))
                return response

            try:
                handler = begin(request)
            except CoordinatorError as error:
                check(error)
                raise
            return handle

        return checked_begin

    monkeypatch.setattr(Server, "__init__", lambda server, begin: initialize(server, checked(begin)))
    return found
