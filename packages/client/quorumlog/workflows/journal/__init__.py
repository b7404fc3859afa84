"""A workflow's journal, which Temporal calls its event history, as its owner sees it.

`journal.py` appends and fetches entries. `connection.py` batches the commands of all workflows.
"""
