"""The `quorumlog` command: the server (`quorumlog serve`), its clients, and the tools for operators.

`quorumlog_cli.main` is the entry point. Services import `quorumlog`, not this package.
"""
