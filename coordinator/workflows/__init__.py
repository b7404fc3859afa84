"""The coordinator's side of workflows: their journals, and who owns them. Workers run the functions.

    workflow     one workflow as it was read, and the write of a decision about it
    store        reads a state, and writes a decision on condition that the state is unchanged
    requests     starts, claims, appends, events and operators' actions
    heartbeats   renews leases, and tells workers what to ask about
    leases       decides when a lease has expired
    index        workers, workflows and queues in memory, for hints
    census       the live workers, and the number of workflows by function and state, for operators
    quotas       limits the number of services, workers and queues, and removes unused ones
    runs         the states in that index, with the timers of suspended workflows
    slots        gives out the slots of functions with limits, many with one write
    watchdog     flags workflows that would wait forever; deadlocks finds those that wait in a circle
    story        turns a workflow's records into steps for people; timeline, into calls and attempts
    inspection   reads those records, and says whether their values are hidden
    responses    what workers are answered
    dtm          workflows that are run by DTM's clients

The state machine itself is in `quorumlog._protocol`. design/workflows.md has the design.
"""
