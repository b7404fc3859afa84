"""Backup and recovery: restore a backup, read the data of a stopped member, make a new cluster of it."""
