"""A ledger on three processes that embed the Raft library, against PySyncObj: `python -m bench.embedded`."""
