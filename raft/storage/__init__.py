"""What a member stores on disk: its write-ahead log with term and vote, and its identity.

Read log_store.py first, then recovery.py. directory.py lists the files of a data directory.
"""
