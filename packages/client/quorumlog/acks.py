"""The status of the cluster's ack policy, which can require more copies than a majority."""

from collections.abc import Mapping
from typing import NamedTuple

from .errors import PolicyUnmet


class Ack(NamedTuple):
    """The durability of a stored request. If the ack policy is unmet, `PolicyUnmet` is raised instead.

    Attributes:
        is_degraded: Whether the policy has fallen back to a majority, so the request is on fewer members than
            required. False if the policy is met or the cluster has none.
    """

    is_degraded: bool = False


def read_ack(field: Mapping[str, str] | None, gid: str) -> Ack:
    """Parse the `ack` field, which is present only if the policy is not met. Raises PolicyUnmet."""
    if field is None:
        return Ack()
    if field["verdict"] == "unmet":
        raise PolicyUnmet(gid, f"stored on a majority, but the ack policy is unmet ({field['detail']})")
    return Ack(is_degraded=field["verdict"] == "degraded")
