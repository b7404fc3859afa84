"""Support for existing etcd settings."""
