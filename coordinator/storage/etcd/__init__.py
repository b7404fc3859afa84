"""Implements the key-value interface on an etcd cluster (ADR 0034).

Each process keeps a *mirror*: a copy of the coordinator's keys, loaded at one revision and updated from a
single watch. All reads use the mirror, and the watch events are also the change feed. As on a member of our
own store, reads are therefore never ahead of the feed or behind it.

Every txn also puts the key `marker`, whether or not its conditions hold. Each txn thus produces an event, and
the marker's revision identifies the latest write by any process:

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
