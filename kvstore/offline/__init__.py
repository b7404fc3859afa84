"""Reads the data directory of a stopped member: to save a backup, or to check a history against its log."""
