"""Users, roles and permissions, by etcd's rules. `kvstore.server.requests.access` applies them to requests.

The state is a single record of the store (`mvcc.keys.META_AUTH`), written in the same batch as the applied
index. So after a crash, in a snapshot and in a backup it belongs to the same point in the log as the keys.
"""
