"""Exports a transaction as a Python test, which reruns it under injected faults (`quorumlog.testing`)."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from keyword import iskeyword
from typing import Any

Json = Mapping[str, Any]


class NotTestable(Exception):
    """The transaction cannot be exported as a test. The message says why."""


def as_test(transaction: Json) -> Iterator[str]:
    """Yield the lines of the test. Raises NotTestable."""
    if transaction["type"] == "workflow":
        service, function, positional = _call(transaction)
        arguments = "".join(f", {argument!r}" for argument in positional)
        yield from _head(transaction, "testing")
        yield f"from {service if _is_name(service) else 'service'} import {function}  # or wherever it is"
        yield from ("", *_parts())
        yield f"    testing.everywhere({function}{arguments}, fresh=fresh, check=check, services=SERVICES)"
    elif transaction["type"] == "saga":
        yield from _head(transaction, "Saga, testing")
        yield from (*_parts(), "    saga = Saga()")
        for branch, calls in _branches(transaction).items():
            if "action" not in calls:
                raise NotTestable(f"{transaction['gid']} has follow-up calls (`then`), such as {branch}")
            url = calls.get("compensate", {}).get("url", "")
            payload = _payload(calls["action"]["payload"], branch)
            compensate = f", compensate={url!r}" if url else ""
            yield f"    saga.step({calls['action']['url']!r}{compensate}, payload={payload!r})"
        yield "    testing.everywhere(saga, fresh=fresh, check=check, services=SERVICES)"
    else:
        kind = transaction["type"]
        raise NotTestable(f"{transaction['gid']} is a {kind}. Only sagas and workflows can be tested")


def _head(transaction: Json, names: str) -> Iterator[str]:
    """Yield the timeline as comments, and the import. User data is quoted, so it can never become code."""
    # This line comes first: a comment in its place could declare an encoding in which quotes are not quotes.
    yield '"""Runs an exported transaction under injected faults."""'
    yield f"# {transaction['gid']!r}: {transaction['status']} {transaction['rollback_reason']!r}"
    called = {f"{call['branch']}/{call['op']}": call["url"] for call in transaction["calls"]}
    for attempt in transaction["timeline"]:
        where = f"{attempt['branch']}/{attempt['op']}" if attempt["branch"] else attempt["op"]
        what = f"{where} {called.get(where, '')}".strip()
        yield f"#   {attempt['started']} {what!r}: {attempt['result']} {attempt['detail']!r}"
    yield from ("", f"from quorumlog import {names}", "")


def _parts() -> Iterator[str]:
    yield "SERVICES = {}  # by URL: functools.partial(answer_call, connect, work)"
    yield from ("", "")
    yield "def fresh():"
    yield "    ...  # reset the data before each run"
    yield from ("", "")
    yield "def check(outcome):"
    yield "    ...  # assert what must hold, whether outcome.rolled_back or not"
    yield from ("", "")
    yield "def test_it():"


def _branches(transaction: Json) -> dict[str, dict[str, Json]]:
    found: dict[str, dict[str, Json]] = {}
    for call in transaction["calls"]:
        found.setdefault(call["branch"], {})[call["op"]] = call
    return dict(sorted(found.items()))


def _call(workflow: Json) -> tuple[str, str, list[Any]]:
    """Return the service, the function and the arguments of a workflow. Raises NotTestable."""
    try:
        known = json.loads(workflow["custom_data"])
        service, function = known["service"], known["name"]
        [*positional], named = json.loads(known["arguments"])
    except (ValueError, TypeError, KeyError, RecursionError):
        raise NotTestable(f"{workflow['gid']} was not started by the Python library") from None
    if named:
        raise NotTestable(f"{workflow['gid']} was started with keyword arguments")
    if not _is_name(function):
        raise NotTestable(f"the function of {workflow['gid']} has a name that is not valid in Python")
    return service, function, positional


def _payload(text: str, branch: str) -> Any:
    try:
        return json.loads(text or "null")
    except (ValueError, RecursionError):
        raise NotTestable(f"the payload of step {branch} is not JSON") from None


def _is_name(text: object) -> bool:
    """Return whether a text may appear in the test without quotes."""
    return isinstance(text, str) and text.isidentifier() and not iskeyword(text)
