"""What only contributors need of Raft's simulator (raft/testing): the full command line, coverage counters,
the shrinking of failures and the planted bugs. `hosts` simulates hosts that start empty, rejoin or are
copied."""
