"""Token scopes: which services' transactions, workflows and schedules a caller may access.

A transaction belongs to at most one service, which is set at creation and never changes. The result of a
check therefore stays valid, provided that the transaction existed when it was checked.
"""

from dataclasses import dataclass
from typing import Final

from coordinator.errors import Forbidden
from coordinator.transaction import Transaction


@dataclass(frozen=True, slots=True)
class Scope:
    """The service binding of a token."""

    service: str = ""
    """The service that owns the token's new transactions; "" for an unbound token, which can access
    everything."""
    joins: frozenset[str] = frozenset()
    """Other services whose transactions the token may join, with a branch or a child workflow."""
    reaches_unowned: bool = False
    """Whether the token may also access transactions that belong to no service."""

    def reaches(self, service: str) -> bool:
        """Return whether the token may access the resources of `service` ("" for unowned resources)."""
        return self.service in ("", service) or (self.reaches_unowned and not service)

    def check(self, transaction: Transaction) -> None:
        """Raise Forbidden unless the token may access a transaction. The error reveals only that the id
        exists."""
        if not self.reaches(transaction.service):
            raise Forbidden(f"transaction {transaction.gid} does not belong to the service {self.service}")

    def check_join(self, transaction: Transaction) -> None:
        """Raise Forbidden unless the token may join a transaction."""
        if not self.reaches(transaction.service) and transaction.service not in self.joins:
            raise Forbidden(
                f"transaction {transaction.gid} does not belong to the service {self.service}. To take part"
                " in the transactions of another service, a token needs join=SERVICE"
            )


UNBOUND: Final = Scope()
