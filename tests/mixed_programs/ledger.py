"""What callers were told. It knows nothing of how members decide."""

from dataclasses import dataclass, field


class Violation(AssertionError):
    pass


@dataclass
class Ledger:
    acknowledged: set[int] = field(default_factory=set)
    refused: set[int] = field(default_factory=set)
    """Commands whose callers were told that they had no effect, for whatever reason."""

    def copy(self) -> Ledger:
        return Ledger(set(self.acknowledged), set(self.refused))

    def check(self, numbers: list[int], node_id: int) -> None:
        """Judge a linearizable read that began when this ledger was current."""
        if lost := self.acknowledged.difference(numbers):
            raise Violation(f"member {node_id} lacks the acknowledged commands {sorted(lost)}")
        if applied := self.refused.intersection(numbers):
            raise Violation(f"member {node_id} has the refused commands {sorted(applied)}")
        if len(set(numbers)) < len(numbers):
            raise Violation(f"member {node_id} has applied a command twice")
