"""The LevelDB in which a member keeps the state, and its directory.

Read database.py first. leveldb.py opens, syncs and merges; slots.py tells which of several directories holds
the state, and what each crash leaves. In the background sweeper.py removes what is deleted or compacted, and
gives the space back. repair.py repairs records that release c576c7b may have damaged.
"""
