"""The search for faults: runs a test once for each of its requests and each kind of fault.

The first run has no faults, and notes the requests. A second one shows which of their keys are not random. A
*case* is one kind of fault at one request, which it names by operation, key and count, such as the second
txn on "balance". The events of watches, the first renewal of each lease and the calls to participants get
cases too. The kinds take turns. The search ends when its budget is spent and each kind has had a turn, and by
default at the first case that fails.

All runs share the nodes, whose store is emptied in between. If a run has changed more than keys and leases,
or the store cannot be emptied, the next one gets new nodes.

pytest_runs  repeats a test within pytest, with new fixtures each time, and reports it once
pytest_timer restarts the timer of pytest-timeout for each run
search       the order of the runs, the budget, and the summary
nodes        the cluster that the runs share
injector     follows the traffic of one run, and injects its fault
events       which of that traffic gets cases
transactions the services and steps that the requests to the coordinator name
timeline     what happened in a run, for the report of a failure
fault        the interface of the next four
late         holds a request or a renewal until leases have expired
slow         holds a request until its client gives up
partitions   cuts off nodes
call_faults  loses or holds a call to a participant, or loses its response
cases        the kinds of faults, and the cases that follow from the first run
"""
