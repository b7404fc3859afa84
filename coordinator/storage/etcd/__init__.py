"""Implements the key-value interface on an etcd cluster (ADR 0034).

Each process keeps a *mirror*: a copy of the coordinator's keys, loaded at one revision and updated from a
single watch. All reads use the mirror, and the watch events are also the change feed. As on a member of our
own store, reads are therefore never ahead of the feed or behind it.

Every txn also gives the key `marker` a random value, whether or not its conditions hold. Each txn thus
produces an event, and the marker's revision identifies the latest write by any process:

    write      sends a txn, and waits until the mirror has its revision
    catch_up   reads the marker linearizably, and waits until the mirror has its revision

Neither needs etcd's progress notifications, which can overtake events before 3.5.13.

Failures are handled as follows:

* If the watch breaks or stalls, it resumes at the mirror's revision on a responsive member. If that revision
  has been compacted, the mirror is reloaded, and the feed's subscribers are told to reload their state.
* If etcd has no majority or is full, writes fail but reads continue. A full etcd still allows `delete_range`.
* If etcd is restored from a backup, its revisions no longer match the mirror's, and the process must restart.
* If the process dies, only the mirror is lost. All durable state is in etcd.
"""
