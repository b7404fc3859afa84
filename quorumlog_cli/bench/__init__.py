"""`quorumlog bench`, and the load generator that it shares with the programs in bench/ of the source tree.

The entry point is `run`. `transactions`, `http1` and `histogram` import only the standard library, because
the DBOS benchmark uses them in an environment without our dependencies.
"""
