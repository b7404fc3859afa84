"""Substitutes results of earlier steps into payloads: `{"$result": "01/order/id"}` stands for a part of the
response of step 01.

A reference consists of a branch id and a path into that branch's JSON response. The path is a sequence of
field names and list indexes, and an empty path selects the whole response. References are expanded only in
sagas that opt in (`"results": true` in custom_data). Elsewhere they are ordinary text.

A step's action and compensation share one payload, which may refer to the response of that same action. The
compensation then receives the value, and the action receives null.

Binary payloads cannot contain references, and the responses of gRPC methods cannot be referenced.
"""

import json
import re
from collections.abc import Iterator, Mapping
from itertools import groupby
from typing import Any, Final

from coordinator.models.orders import sequential, transitive_dependencies
from coordinator.transaction import Transaction
from quorumlog._protocol import strict_json
from quorumlog._protocol.grpc_calls import method_of
from quorumlog._protocol.payloads import Payload

MARK: Final = "$result"

RESULTS_BYTES_MAX: Final = 4 << 20
"""The limit on the total size of the results substituted into one payload, repeats included: 64 responses of
the maximum size."""

_REFERENCE: Final = re.compile(r'\{\s*"\$result"\s*:\s*("(?:[^"\\]|\\.)*")\s*\}')
"""In JSON this matches only a whole object, because quotes inside a string would be escaped."""


class MissingResult(ValueError):
    """A payload refers to a value that is missing from the response, or that cannot be substituted."""


def check(transaction: Transaction) -> None:
    """Raise ValueError if a payload is not JSON, or refers to a step that may run later or uses gRPC."""
    if not transaction.options.passes_results:
        return
    branches, options = transaction.branches, transaction.options
    orders = options.orders if options.concurrent else sequential(len(branches))
    bits = {branch.branch_id: 1 << step for step, branch in enumerate(branches)}
    # A check-back that reports a success supplies the result in place of the action.
    grpc_branches = {
        each.branch_id
        for each in branches
        if any(map(method_of, (each.urls.get("action", ""), each.check_back)))
    }
    for branch, dependencies in zip(branches, transitive_dependencies(orders, len(branches)), strict=True):
        if isinstance(branch.payload, bytes):
            continue
        where = f"the payload of step {branch.branch_id}"
        try:
            strict_json.parse(branch.payload or "null")
        except ValueError as error:
            raise ValueError(f"{where} is not JSON: {error}") from None
        if branch.urls.get("compensate"):
            dependencies |= bits[branch.branch_id]
        elif "then" in branch.urls:  # it runs after all steps, concurrently with other `then` calls
            dependencies = sum(bits[step.branch_id] for step in branches if "then" not in step.urls)
        for reference in _references(branch.payload):
            if not dependencies & bits.get(_branch_id(reference), 0):
                raise ValueError(f"{where} refers to {reference}, and no earlier step has that id")
            if _branch_id(reference) in grpc_branches:
                raise ValueError(
                    f"{where} refers to {reference}, but the result of a gRPC method is not kept"
                )


def is_referenced(transaction: Transaction, branch_id: str) -> bool:
    """Return whether any payload refers to the response of a branch."""
    return transaction.options.passes_results and branch_id in transaction.cached(_referenced_branches)


def _referenced_branches(transaction: Transaction) -> set[str]:
    return {_branch_id(each) for branch in transaction.branches for each in _references(branch.payload)}


def has_reference(payload: Payload) -> bool:
    return next(_references(payload), None) is not None


def fill_in_results(
    payload: str, results: Mapping[str, str], *, own: str = "", is_compensation: bool = False
) -> str:
    """Return a payload with its references replaced by the values in `results`. Raises MissingResult.

    `own` is the branch that the payload belongs to. `is_compensation` means that the payload is for its
    compensation, which must not fail: missing values become null.
    """
    values = {}
    for branch_id, references in groupby(sorted({*_references(payload)}), _branch_id):
        response = _parse(results.get(branch_id, ""))
        for reference in references:
            try:
                values[reference] = _look_up(reference, response)
            except MissingResult:
                if not is_compensation and branch_id != own:
                    raise
                values[reference] = "null"
    bytes_left = RESULTS_BYTES_MAX

    def fill_in(match: re.Match[str]) -> str:
        nonlocal bytes_left
        value = values[json.loads(match[1])]
        bytes_left -= len(value.encode())
        if bytes_left >= 0:
            return value
        if is_compensation:
            return "null"
        raise MissingResult(f"the results in the payload have more than {RESULTS_BYTES_MAX >> 20} MiB")

    return _REFERENCE.sub(fill_in, payload) if values else payload


def _references(payload: Payload) -> Iterator[str]:
    if isinstance(payload, str) and MARK in payload:
        for match in _REFERENCE.finditer(payload):
            yield json.loads(match[1])


def _branch_id(reference: str) -> str:
    return reference.partition("/")[0]


def _look_up(reference: str, value: Any) -> str:
    """Return the referenced part of a response as portable JSON. Raises MissingResult."""
    try:
        for name in reference.split("/")[1:]:
            value = value[int(name) if isinstance(value, list) else name]
    except KeyError, IndexError, TypeError, ValueError:
        value = _MISSING
    if value is _MISSING:
        raise MissingResult(f"the payload refers to {reference}, which is in no answer that can be read")
    try:
        text = _serialize(value)
        text.encode()
    except ValueError, RecursionError:
        problem = "an unpaired surrogate, NaN, or too much nesting"
        raise MissingResult(f"the payload refers to {reference}, which has {problem}") from None
    return text


_MISSING: Final = object()


class _Number(str):
    """A JSON number, kept as text because parsing could round it."""

    __slots__ = ()


def _parse(body: str) -> Any:
    """Parse a response body. Return `_MISSING` if it is not JSON, or is nested too deeply."""
    try:
        return json.loads(body.removeprefix("\ufeff"), parse_int=_Number, parse_float=_Number)
    except ValueError, RecursionError:
        return _MISSING


def _serialize(value: Any) -> str:
    if isinstance(value, _Number):
        return value
    if isinstance(value, dict):
        return f"{{{', '.join(f'{_serialize(name)}: {_serialize(item)}' for name, item in value.items())}}}"
    if isinstance(value, list):
        return f"[{', '.join(map(_serialize, value))}]"
    return json.dumps(value, ensure_ascii=False, allow_nan=False)
