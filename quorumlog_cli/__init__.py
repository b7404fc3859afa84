"""The `quorumlog` command: it runs the servers, and has their clients and the tools for operators.

`quorumlog_cli.main` is the entry point. Services import `quorumlog`, not this package.
"""
