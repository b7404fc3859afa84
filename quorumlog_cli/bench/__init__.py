"""`quorumlog bench`, and the load generator that it shares with the programs in bench/ of the source tree.

Begin with `run`. `transactions`, `http1` and `histogram` import only the standard library: the benchmark of
DBOS uses them in an environment that does not have our dependencies.
"""
