"""Exports a transaction as a Python test, which reruns it under injected faults (`quorumlog.testing`).

The test makes the same calls with the same values. Transactions that it cannot reproduce are rejected.
"""

import json
from collections import Counter
from collections.abc import Iterator, Mapping
from decimal import Decimal
from keyword import iskeyword
from typing import Any, Final

from quorumlog._protocol.grpc_calls import method_of
from quorumlog._protocol.redaction import MASK

Json = Mapping[str, Any]

_RESERVED_NAMES: Final = ("testing", "SERVICES", "fresh", "check", "test_it")
"""The names that the test defines, which would shadow a workflow of the same name."""


class NotTestable(Exception):
    """The transaction cannot be exported as a test. The message says why."""


def as_test(transaction: Json) -> Iterator[str]:
    """Yield the lines of the test. Raises NotTestable."""
    if transaction["type"] == "workflow":
        yield from _workflow_test(transaction)
    elif transaction["type"] == "saga":
        yield from _saga_test(transaction)
    else:
        kind = transaction["type"]
        raise NotTestable(f"{transaction['gid']} is of type {kind}. Only sagas and workflows can be tested")


def _workflow_test(workflow: Json) -> Iterator[str]:
    service, function, positional = _parse_invocation(workflow)
    name = "workflow" if function in _RESERVED_NAMES else function
    imported = function if name == function else f"{function} as {name}"
    yield from _header(workflow, "testing")
    yield f"from {service if _is_identifier(service) else 'service'} import {imported}  # or wherever it is"
    yield from ("", *_boilerplate())
    arguments = [name, *map(repr, positional), "fresh=fresh", "check=check", "services=SERVICES"]
    for option, value in _received_placeholders(workflow).items():
        yield f"    {option} = {value}  # replace each ... with the value that it received"
        arguments.append(f"{option}={option}")
    yield f"    testing.everywhere({', '.join(arguments)})"


def _received_placeholders(workflow: Json) -> dict[str, str]:
    """Return code for the `events` and `messages` that a workflow received. The export omits their values, so
    the test fails until they are filled in, rather than taking a different path."""
    names = {call["branch"]: call["url"] for call in workflow["calls"] if call["op"] == "action"}
    waits = [(attempt["detail"], names.get(attempt["branch"])) for attempt in workflow["timeline"]]
    events = {name: "..." for kind, name in waits if kind == "event"}
    counts = Counter(name for kind, name in waits if kind == "message")
    messages = {name: f"[{', '.join(['...'] * count)}]" for name, count in counts.items()}
    return {
        option: "{" + ", ".join(f"{name!r}: {code}" for name, code in sorted(values.items())) + "}"
        for option, values in (("events", events), ("messages", messages))
        if values
    }


def _saga_test(saga: Json) -> Iterator[str]:
    if feature := _untestable_feature(saga):
        raise NotTestable(f"{saga['gid']} {feature}, which `testing.everywhere` does not simulate")
    yield from _header(saga, "Saga, testing")
    yield from (*_boilerplate(), "    saga = Saga()")
    for branch, calls in _branches(saga).items():
        action, undo = calls["action"]["url"], calls.get("compensate", {}).get("url", "")
        compensate = f", compensate={undo!r}" if undo else ""
        note = f"  # {MASK} stands for a masked value" if MASK in action + undo else ""
        yield f"    saga.step({action!r}{compensate}, payload={_payload(calls['action'], branch)!r}){note}"
    yield "    testing.everywhere(saga, fresh=fresh, check=check, services=SERVICES)"


def _untestable_feature(saga: Json) -> str | None:
    """Describe a feature of the saga that the test cannot reproduce; None if there is none."""
    if not saga["calls"]:
        raise NotTestable(f"the steps of {saga['gid']} are no longer kept")
    try:
        options = json.loads(saga.get("custom_data") or "{}")
    except ValueError:  # the coordinator also accepts a byte order mark
        raise NotTestable(f"the custom_data of {saga['gid']} is not JSON") from None
    features = {
        "has follow-up calls (`then`)": any(call["op"] == "then" for call in saga["calls"]),
        "passes results between its steps": options.get("results"),
        "runs its steps concurrently": saga.get("concurrent") or options.get("concurrent"),
        "has a step with a check-back": saga.get("check_backs"),
        "has a step without an action": any(c["op"] == "action" and not c["url"] for c in saga["calls"]),
        "makes its calls by JSON-RPC": saga.get("protocol") == "json-rpc",
        "has a gRPC method or a binary payload": any(
            method_of(call["url"]) or call.get("is_binary") for call in saga["calls"]
        ),
    }
    return next((feature for feature, is_used in features.items() if is_used), None)


def _header(transaction: Json, names: str) -> Iterator[str]:
    """Yield the timeline as comments, and the import. User data is quoted, so it can never become code."""
    # The docstring comes first: user data in a leading comment could declare a source encoding (PEP 263).
    yield '"""Runs an exported transaction under injected faults."""'
    yield f"# {transaction['gid']!r}: {transaction['status']} {transaction['rollback_reason']!r}"
    urls = {f"{call['branch']}/{call['op']}": call["url"] for call in transaction["calls"]}
    for attempt in transaction["timeline"]:
        step = f"{attempt['branch']}/{attempt['op']}" if attempt["branch"] else attempt["op"]
        label = f"{step} {urls.get(step, '')}".strip()
        yield f"#   {attempt['started']} {label!r}: {attempt['result']} {attempt['detail']!r}"
    yield from ("", f"from quorumlog import {names}", "")


def _boilerplate() -> Iterator[str]:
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
    branches: dict[str, dict[str, Json]] = {}
    for call in transaction["calls"]:
        branches.setdefault(call["branch"], {})[call["op"]] = call
    return dict(sorted(branches.items()))


def _parse_invocation(workflow: Json) -> tuple[str, str, list[Any]]:
    """Return the service, the function and the arguments of a workflow. Raises NotTestable."""
    try:
        data = json.loads(workflow["custom_data"])
        service, function = data["service"], data["name"]
        [*positional], keywords = _parse_exact(data["arguments"], f"the arguments of {workflow['gid']}")
    except ValueError, TypeError, KeyError, ArithmeticError, RecursionError:
        reason = "was not started by the Python library, or its arguments are hidden or no longer kept"
        raise NotTestable(f"{workflow['gid']} {reason}") from None
    if keywords:
        raise NotTestable(f"{workflow['gid']} was started with keyword arguments")
    if not _is_identifier(function):
        raise NotTestable(f"the function of {workflow['gid']} has a name that is not valid in Python")
    return service, function, positional


def _payload(call: Json, branch: str) -> Any:
    try:
        payload = _parse_exact(call["payload"] or "null", f"the payload of step {branch}")
    except ValueError, ArithmeticError, RecursionError:
        raise NotTestable(f"the payload of step {branch} is not JSON") from None
    if payload is None:
        raise NotTestable(f"the payload of step {branch} is empty or null, and the test would send {{}}")
    return payload


def _parse_exact(text: str, description: str) -> Any:
    """Parse JSON. Raises ValueError, or NotTestable if a Python literal would round one of its numbers."""

    def number(digits: str) -> float:
        value = float(digits)
        if not Decimal(digits).is_finite() or Decimal(repr(value)) != Decimal(digits):
            raise NotTestable(f"a number in {description} does not fit into a float")
        return value

    return json.loads(text, parse_float=number, parse_constant=number)


def _is_identifier(text: object) -> bool:
    """Return whether `text` may appear in the test without quotes."""
    return isinstance(text, str) and text.isidentifier() and not iskeyword(text)
