"""Converts between quorumlog backups and the snapshots of etcd 3.4 and later, in bounded memory.

Read schema.py first. reader.py imports a snapshot, and export.py writes one.
"""
