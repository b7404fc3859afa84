"""Snapshots of the whole state: sent to another member, or saved as a backup.

A member sends the state's files (checkpoint.py) or its records (source.py), and sink.py receives either.
backup.py defines the backup file format, from which restore.py builds the state of a new cluster.
"""
