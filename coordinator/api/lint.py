"""Finds probable mistakes in valid requests, and checks a request without a coordinator."""

from __future__ import annotations

from coordinator import payloads
from coordinator.api import bodies
from coordinator.api.fields import Fields, parse_object
from coordinator.api.spelling import misspelt_fields
from coordinator.errors import BadRequest
from coordinator.models.orders import sequential, steps_before
from coordinator.operations import grpc_steps
from coordinator.participants.allowed import parse_participant_url
from coordinator.transaction import Options, Transaction
from quorumlog._protocol.headers import size_problem


def lint(request: bytes) -> list[str]:
    """Return the error and the warnings that the submit of a new transaction would get, by the same checks.
    What depends on a cluster is left out: its allow list, its topics, and the ids that are taken."""
    if len(request) > bodies.REQUEST_BYTES_MAX:
        return [f"a request may have {bodies.REQUEST_BYTES_MAX} bytes, and this one has more"]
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
        grpc_steps.check_metadata(transaction)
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
        f'the payload of step {branch.branch_id} is sent as it is, with {{"$result": ...}}. To fill in the'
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
    if not any(map(_stays_done, steps)):
        return []
    orders = options.orders if options.concurrent else sequential(len(steps))
    warnings = []
    for position, before in enumerate(steps_before(orders, len(steps))):
        # Step 0 is the lowest bit.
        others = (1 << len(steps)) - 1 & ~before & ~(1 << position)
        if others and _stays_done(steps[position]):
            other = steps[(others & -others).bit_length() - 1]
            warnings.append(
                f"{steps[position].path('action')} has no compensate, and would stay done if"
                f" {other.path('')[:-1]} refused. Give it one, or let it follow the steps as `then`. If it"
                " changes nothing, call it `check`"
            )
    return warnings


def _stays_done(step: Fields) -> bool:
    return bool(step.text("action")) and not step.text("compensate")
