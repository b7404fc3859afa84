"""What an operator brings along from etcd: its settings, and its data directory."""
