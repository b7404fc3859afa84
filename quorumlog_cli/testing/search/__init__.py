"""The fault search, which reruns a test for every combination of a request and a kind of fault.

The first run injects no faults, and records the test's requests. A second run reveals which keys are the same
in every run. A *case* is one kind of fault injected at one request. It identifies the request by operation,
key and ordinal, such as the second txn on "balance". Faults are also injected at watch events, at the first
renewal of each lease, and at calls to participants. The kinds are tried round-robin. The search stops once
its time budget is spent and each kind has been tried, or by default at the first failing case.

All runs share the nodes, whose store is emptied between runs. If a run changed more than keys and leases, or
the store cannot be emptied, the next run gets new nodes.

`pytest_runs` repeats the test, `search` chooses the cases, and `injector` injects the fault of each.
"""
