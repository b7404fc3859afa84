"""The settings that an operator brings along from etcd."""
