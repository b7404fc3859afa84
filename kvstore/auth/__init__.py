"""Users, roles and permissions, by etcd's rules. `kvstore.server.requests.access` applies them to requests.

    state.py        the users and roles at one point in the log
    commands.py     how a command of the log changes them
    checked.py      commands that are skipped if users or roles have changed
    permissions.py  which keys a user may read and write
    passwords.py    hashes and verifies passwords, off the event loop
    logins.py       queues the logins of each user, and caches their results
    tokens.py       issues and verifies the tokens that clients get for a password

The state is a single record of the store (`mvcc.keys.META_AUTH`), written in the same batch as the applied
index. So after a crash, in a snapshot and in a backup it belongs to the same point in the log as the keys.
"""
