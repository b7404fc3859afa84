"""Implements the key-value interface on an etcd cluster (ADR 0034).

Each process keeps a *mirror*: a copy of the coordinator's keys, loaded at one revision and updated from a
single watch. All reads use the mirror, and the watch events are also the change feed. As on a member of our
own store, reads are therefore never ahead of the feed or behind it.

Every txn also puts the key `marker`, whether or not its conditions hold. Each txn thus produces an event, and
the marker's revision identifies the latest write by any process:

    write      sends a txn, and waits until the mirror has its revision
    catch_up   reads the marker linearizably, and waits until the mirror has its revision

Neither needs etcd's progress notifications, which can overtake events before 3.5.13.

    failure                           consequence
    --------------------------------  ------------------------------------------------------------------------
    the watch breaks or stalls        it resumes at the mirror's revision, on a responsive member
    that revision has been compacted  the mirror is reloaded, and followers are notified to reload their state
    etcd has no majority              writes fail. Reads from the mirror continue
    etcd is full                      the same, but `delete_range` works
    etcd was restored from a backup   its revisions no longer match the mirror's: the process must restart
    the process dies                  the mirror is lost. All durable state is in etcd
"""
