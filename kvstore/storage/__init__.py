"""The LevelDB in which a member keeps the state, and its directory.

Read database.py first. leveldb.py opens, flushes and compacts; slots.py selects the directory that holds the
state, and lists what each crash leaves. opening.py has the steps of a start, and verification.py its checks.
In the background, sweeper.py removes what is deleted or compacted, and reclaims the space. migrations.py
repairs old states when they are opened. old_states.py removes the states that others have replaced.

engine.py joins LevelDB and the files of large values (value_files.py), whose garbage collector.py removes.
backpressure.py slows down writers when all this cannot keep up. scrub.py looks for damage, and damage.py
lists and replaces damaged values. usage.py tells garbage from what is in use, and footprint.py computes the
size of a state before it is written.

Two things are called compaction. A compaction of history is etcd's: it discards old revisions
(kvstore.mvcc.compaction). A LevelDB compaction merges tables, and is what frees disk space.
"""
