"""The conversion between backups and snapshots of etcd. tests/process/test_migration.py uses a real etcd."""
