"""The tables that the library keeps in a service's database, for the service's migrations.

    for statement in tables.ddl("postgresql"):
        op.execute(statement)

`python -m quorumlog tables postgresql` prints the same statements. See docs/transactions/databases.md.
"""

from .creation import UnusableTable
from .definitions import NAMES, ddl

__all__ = ["NAMES", "UnusableTable", "ddl"]
