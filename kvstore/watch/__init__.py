"""Watches: clients receive every change to the keys that they name, in order and exactly once.

Read hub.py first. kvstore.server.services.watch speaks etcd's protocol on top of this.
"""
