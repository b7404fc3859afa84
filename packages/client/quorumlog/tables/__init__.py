"""The tables that the library keeps in a service's database, for the service's migrations.

    for statement in tables.ddl("postgresql"):
        op.execute(statement)

`python -m quorumlog tables postgresql` prints the same statements. See docs/transactions/databases.md.

    definitions.py  the tables, and their DDL for each database
    catalog.py      reads how an existing table is defined
    creation.py     what `create_table` does: creates what is missing, and checks what exists
    command.py      the command that prints the DDL
"""

from .creation import UnusableTable
from .definitions import NAMES, ddl

__all__ = ["NAMES", "UnusableTable", "ddl"]
