"""Multi-version concurrency control: every key with all its versions, as in etcd.

Read keys.py first: it shows the layout of the records in LevelDB. view.py is how reads and commands see them.
Nothing here opens a file or uses the network: the caller passes in the LevelDB.
"""
