"""RowMachine: a ready-made state machine whose state is on disk. raft/replicas has its votes.

machine.py has the public class, and rows.py the mapping that a command gets. replica.py applies commands to
the tables of database.py, and decides when they are saved.
"""
