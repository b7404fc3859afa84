"""Backup and recovery: restores backups, reads a stopped member's data, and turns it into a new cluster."""
