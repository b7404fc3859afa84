"""The search for faults: runs a test once for each of its requests and each kind of fault.

The first run has no faults, and records the requests. A second run shows which of their keys are not random.
A *case* is one kind of fault at one request, identified by operation, key and count, such as the second txn
on "balance". Watch events, the first renewal of each lease, and calls to participants also get cases. The
kinds are tried round-robin. The search stops once its budget is spent and each kind has been tried, or by
default at the first failing case.

All runs share the nodes, whose store is emptied between runs. If a run changed more than keys and leases, or
the store cannot be emptied, the next run gets new nodes.

`pytest_runs` repeats the test, `search` chooses the cases, and `injector` injects the fault of each.
"""
