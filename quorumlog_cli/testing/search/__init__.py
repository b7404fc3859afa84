"""The search for faults: runs a test once for each of its requests and each kind of fault.

The first run has no faults, and notes the requests. A second one shows which of their keys are not random. A
*case* is one kind of fault at one request, which it names by operation, key and count, such as the second
txn on "balance". The events of watches, the first renewal of each lease and the calls to participants get
cases too. The kinds take turns. The search ends when its budget is spent and each kind has had a turn, and by
default at the first case that fails.

All runs share the nodes, whose store is emptied in between. If a run has changed more than keys and leases,
or the store cannot be emptied, the next one gets new nodes.

`pytest_runs` repeats the test, `search` chooses the cases, and `injector` injects the fault of each.
"""
