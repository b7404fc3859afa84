"""Multi-version concurrency control: every key with all its versions, as in etcd.

Start with keys.py, which defines the LevelDB record layout, and view.py, which provides access to it.
Nothing here opens a file or uses the network: the caller passes in the LevelDB.
"""
