"""user, role and auth. They take the arguments of etcdctl's commands, and print the same text."""
