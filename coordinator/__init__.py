"""The distributed transaction coordinator: it stores each transaction's state and drives it to completion.

Every node accepts requests (`coordinator.coordinator`), and calls the participants of the transactions that
it accepted (`coordinator.execution`). Services use the `quorumlog` library, which does not import this
package. design/coordinator.md describes the design and defines its terms.
"""

from typing import Final

RECORDS_PREFIX: Final = "quorumlog/tx/"
"""The prefix of all record keys. Every member reserves it, so clients cannot modify the records."""
