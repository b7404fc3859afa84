"""Multi-version concurrency control: every key with all its versions, as in etcd.

Read keys.py first: it shows the layout of the records in LevelDB. view.py is how reads and commands see them,
and scans.py how they are passed on.

    reading     ranges.py serves Range, history.py finds past versions, pages.py speeds up paginated lists
    writing     txn.py has Put and Txn, deletes.py has DeleteRange
    removing    compaction.py removes the versions that a compaction discards
    observing   change_feed.py notifies subscribers in this process; hashing.py compares members

Nothing here opens a file or uses the network: the caller passes in the LevelDB.
"""
