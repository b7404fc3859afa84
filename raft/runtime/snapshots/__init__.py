"""Snapshot transfer, for members that need entries which the log no longer has.

Read snapshots.py first. sender.py sends a snapshot, receiver.py receives one, and installer.py replaces the
current state with it.
"""
