"""Derives the fields that are missing from old transaction records."""

import json
from collections.abc import Mapping
from typing import Any

from coordinator.models import effects_of
from coordinator.transaction import STOPPED_REASON, Effects, Status, Transaction


def is_stopped(state: Mapping[str, Any]) -> bool:
    """Return whether an operator stopped a transaction. For a tombstone without `stopped`, use the reason."""
    return bool(state.get("stopped", "calls" not in state and state["reason"] == STOPPED_REASON))


def complete(transaction: Transaction) -> Transaction:
    """Fill in the fields that are missing from a transaction's stored state and request."""
    if transaction.model == "workflow" and not transaction.service:
        transaction.service = _service_in_call(transaction.custom_data)
    if transaction.status is Status.FAILED and not transaction.effects:
        transaction.effects = Effects.NONE if effects_of(transaction) is Effects.NONE else Effects.POSSIBLE
    return transaction


def _service_in_call(custom_data: str) -> str:
    """Return the service of a workflow whose request has no `service`; "" for one of DTM's clients."""
    try:
        call = json.loads(custom_data)
        return str(call["service"]) if "arguments" in call else ""
    except ValueError, KeyError, TypeError:
        return ""


def has_model_entry(request: Mapping[str, Any]) -> bool:
    """Return whether a transaction was created with an entry in the index by model (`model_index`)."""
    return "listed" in request


def survives_trimming(state: Mapping[str, Any], transaction: Transaction) -> bool:
    """Return whether a finished transaction can be trimmed without losing its service, which controls access
    to its outcome. An old state lacks the service, so the request record must be kept."""
    return bool(state.get("service", "") == transaction.service)
