"""Implements the key-value interface on an etcd cluster (ADR 0034).

Each process keeps a *mirror*: a copy of the coordinator's keys, which it loads at one revision and updates
from one watch. It reads only from the mirror, and the same events are its feed. So, as on a member of our own
store, no read is ahead of the feed or behind it.

Every txn also puts the key `marker`, whether its conditions hold or not. So each has an event, and the
revision of the marker is that of the last write of any process:

    write      sends a txn, and waits until the mirror has its revision
    catch_up   reads the marker linearizably, and waits until the mirror has its revision

Neither needs etcd's progress notifications, which can overtake events before 3.5.13.

    what happens                      what follows
    --------------------------------  ------------------------------------------------------------------------
    the watch breaks, or falls silent it resumes at the mirror's revision, at a member that answers
    that revision has been compacted  the mirror is loaded again, and followers are told to read everything
    etcd has no majority              writes fail. Reads of the mirror go on
    etcd is full                      the same, but `delete_range` works
    etcd was restored from a backup   its revisions mean something else now: the process must start again
    the process dies                  the mirror is gone. All that counts is in etcd
"""
