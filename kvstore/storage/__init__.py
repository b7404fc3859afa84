"""The LevelDB in which a member keeps the state, its files of large values, and their background maintenance.

Read database.py first. slots.py selects the directory that holds the state, and lists the state after a crash
at each step.

Two things are called compaction. A compaction of history is etcd's: it discards old revisions
(kvstore.mvcc.compaction). A LevelDB compaction merges tables, and is what frees disk space.
"""
