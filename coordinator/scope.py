"""Which services' transactions, workflows and schedules a caller may reach.

A transaction belongs to one service, or to none. That is stored with it when it is created, and never
changes. So the result of a check stays true, provided that the transaction existed when it was checked.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from coordinator.errors import Forbidden
from coordinator.transaction import Transaction
from quorumlog._protocol.limits import NAME_CHARACTERS_MAX

SERVICE_CHARACTERS_MAX: Final = NAME_CHARACTERS_MAX


@dataclass(frozen=True, slots=True)
class Scope:
    """What a token is bound to."""

    service: str = ""
    """The service to which its new transactions belong; "" if it is not bound, and reaches everything."""
    joins: frozenset[str] = frozenset()
    """Other services in whose transactions it may take part, with a branch or a child workflow."""
    reaches_unowned: bool = False
    """Whether it also reaches the transactions that belong to no service."""

    def reaches(self, service: str) -> bool:
        """Return whether it reaches what belongs to `service`, which is "" for none."""
        return self.service in ("", service) or (self.reaches_unowned and not service)

    def check(self, transaction: Transaction) -> None:
        """Raise Forbidden unless it reaches a transaction. The error reveals only that the id is in use."""
        if not self.reaches(transaction.service):
            raise Forbidden(f"transaction {transaction.gid} does not belong to the service {self.service}")

    def check_join(self, transaction: Transaction) -> None:
        """Raise Forbidden unless it may take part in a transaction."""
        if not self.reaches(transaction.service) and transaction.service not in self.joins:
            raise Forbidden(
                f"transaction {transaction.gid} does not belong to the service {self.service}. To take part"
                " in the transactions of another service, a token needs join=SERVICE"
            )


UNBOUND: Final = Scope()
