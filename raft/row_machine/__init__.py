"""RowMachine: a ready-made state machine whose state is on disk. raft/replicas has its votes.

machine.py has the public class, rows.py the mapping that a command gets, and state.py the one for readers.
replica.py applies commands to the tables of database.py, and decides when they are saved. A table (table.py)
is some layers of changes in memory (layers.py) over its rows in SQLite (stored_table.py).
"""
