"""Snapshot transfer, for members that need entries which the log no longer has. Read snapshots.py first."""
