"""Converts between our backups and the snapshots of etcd 3.4 and later, in bounded memory.

    reader.py       presents etcd's snapshot as the records of a backup
    export.py       writes a backup as etcd's snapshot
    schema.py       etcd's buckets and their keys
    history.py      sorts etcd's history by key, and finishes its compaction
    users.py        users and roles, in both directions
    bolt.py         the pages of bbolt, etcd's storage engine; bolt_reader.py and bolt_writer.py use them

Read schema.py first.
"""
