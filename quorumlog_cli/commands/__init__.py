"""The commands of the program, one module for each group of them.

Importing this package must stay cheap. gRPC takes 70 ms to import, so only a command that is about to send a
request does so; `--help` and usage errors appear at once.
"""
