"""The coordinator of distributed transactions: it stores the state of each, and drives it to its end.

Every node accepts requests (`coordinator.coordinator`), and calls the participants of the transactions that
it has accepted (`coordinator.execution`). Services use the library `quorumlog`, which imports nothing from
here. design/coordinator.md has the design and defines its terms.
"""

from typing import Final

RECORDS_PREFIX: Final = "quorumlog/tx/"
"""The keys of all records begin with this. Every member reserves it, so that clients cannot change them."""
