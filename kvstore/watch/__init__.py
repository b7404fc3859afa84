"""Watches: clients receive every change to the watched keys, in order and exactly once.

Read hub.py first. kvstore.server.services.watch implements etcd's protocol on top of this.
"""
