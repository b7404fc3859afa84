"""The CLI commands, with one module per group of commands.

Importing this package must stay cheap. gRPC takes 70 ms to import, so only a command that is about to send a
request imports it; `--help` and usage errors appear immediately.
"""
