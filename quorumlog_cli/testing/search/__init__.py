"""The search for faults: runs a test once for each of its requests and each kind of fault.

The first run has no faults, and notes the requests. A second one shows which of their keys are not random. A
*case* is one kind of fault at one request, which it names by operation, key and count, such as the second
txn on "balance". The search ends at the first case that fails, or when its budget is spent.

All runs share the nodes, whose store is emptied in between. If a run has changed more than keys and leases,
or the store cannot be emptied, the next one gets new nodes.

pytest_runs  repeats a test within pytest, with new fixtures each time, and reports it once
search       the order of the runs, the budget, and the summary
nodes        the cluster that the runs share
injector     notes the requests of one run, and injects its fault
late         the fault "late request": which leases expire, and when the request arrives
cases        the kinds of faults, and the cases that follow from the first run
"""
