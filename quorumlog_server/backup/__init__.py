"""Backup and recovery: restore a backup, read the data of a stopped member, turn it into a new cluster."""
