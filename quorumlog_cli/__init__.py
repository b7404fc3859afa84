"""The `quorumlog` command: the servers, their clients, and tools for operators.

`quorumlog_cli.main` is the entry point. Services import `quorumlog`, not this package.
"""
