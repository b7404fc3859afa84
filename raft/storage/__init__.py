"""A member's persistent storage: the write-ahead log with term and vote, and the member's identity.

Read log_store.py first, then recovery.py. directory.py lists the files of a data directory.
"""
