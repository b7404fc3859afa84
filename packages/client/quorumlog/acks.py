"""What the coordinator says about the cluster's ack policy, which can require more copies than a majority."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from .errors import PolicyUnmet


class Ack(NamedTuple):
    """How safely a request is stored. If the ack policy is unmet, there is a `PolicyUnmet` error instead.

    Attributes:
        is_degraded: Whether the policy has fallen back to a majority, so that the request is on fewer members
            than it requires. False if the policy is met, or if the cluster has none.
    """

    is_degraded: bool = False


def read_ack(field: Mapping[str, str] | None, gid: str) -> Ack:
    """Read the field `ack`, which a response has only if the policy is not met. Raises PolicyUnmet."""
    if field is None:
        return Ack()
    if field["verdict"] == "unmet":
        raise PolicyUnmet(gid, f"stored on a majority, but the ack policy is unmet ({field['detail']})")
    return Ack(is_degraded=field["verdict"] == "degraded")
