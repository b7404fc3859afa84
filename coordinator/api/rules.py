"""What keeps a token that is bound to a service within that service (`coordinator.scope`).

Every route names its rule. Most rules are enforced here, before the handler runs, so the handler needs no
check of its own. They cost nothing for a token that is not bound.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import assert_never

from coordinator.api import bodies
from coordinator.api.messages import Request
from coordinator.coordinator import Coordinator
from coordinator.errors import Forbidden, NotFound


class Rule(Enum):
    """What a request concerns, and so whether a bound token may send it."""

    NO_SERVICE = auto()
    """It touches nothing that belongs to a service."""
    WHOLE_CLUSTER = auto()
    """It concerns all services. A bound token is refused."""
    GID_IN_PATH = auto()
    """It concerns an existing transaction, which must belong to the token's service."""
    GID_IN_BODY = auto()
    """The same, with the id in the field `gid`."""
    SERVICE_IN_BODY = auto()
    """The field `service` must name the token's service. The handler must touch only keys of that service,
    or get its workflow from `Workflows.of_service`."""
    IN_HANDLER = auto()
    """The handler applies `Request.scope`. One that lists must, and so must one that creates a transaction:
    another service could take the id between a check and the write."""


async def enforce(rule: Rule, request: Request, coordinator: Coordinator) -> None:
    """Raise Forbidden if a request with a bound token breaks the rule of its route."""
    own = request.scope.service
    match rule:
        case Rule.NO_SERVICE | Rule.IN_HANDLER:
            pass
        case Rule.WHOLE_CLUSTER:
            raise Forbidden(f"this concerns all services, and the token is bound to the service {own}")
        case Rule.GID_IN_PATH:
            await _check_transaction(request.path_params["gid"], request, coordinator)
        case Rule.GID_IN_BODY:
            await _check_transaction(bodies.read_gid(bodies.read_body(request)), request, coordinator)
        case Rule.SERVICE_IN_BODY:
            if bodies.read_body(request).text("service") != own:
                raise Forbidden(f"the token is bound to the service {own}, so `service` must be that name")
        case _:
            assert_never(rule)


async def _check_transaction(gid: str, request: Request, coordinator: Coordinator) -> None:
    transaction = await coordinator.get(gid)
    if transaction is None:  # the handler could find one that another service has created meanwhile
        raise NotFound(f"there is no transaction {gid}")
    request.scope.check(transaction)
