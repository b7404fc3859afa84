"""Watches: clients receive every change to the keys that they name, in order and exactly once.

    watcher.py   one watch: its keys, its options, and the revision that it needs next
    matching.py  finds the watches that match a key
    events.py    encodes changes as events, and splits them into replies
    stream.py    the watches of one client, and the replies that are queued for it
    hub.py       delivers changes to watches: from memory, or from history. Read it first

kvstore.server.services.watch speaks etcd's protocol on top of this.
"""
