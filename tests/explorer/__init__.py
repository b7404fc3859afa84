"""An explicit-state model checker for the real Raft core: `python -m tests.explorer --help`.

The simulators sample long runs of large clusters. The explorer visits *every* state that a small cluster can
reach within the bounds of a model, so it also finds bugs that need one unlikely order of events. A model
finds only what its bounds allow, so the explorer also takes deep random walks in which anything may happen.

    models.py        what is explored: the members, a scripted prefix, and a budget of events
    member.py        one core with its disk, and the events that can happen to it
    states.py        the states of a cluster, and the steps between them, including what the network can do
    properties.py    what must hold in every state
    policies.py      the ack policies that may be set
    search.py        breadth-first search, and the replay of a trace
    walks/           the random walks, and the stricter checks of each of their steps

A violation is printed as a short trace. Save that in traces/, and it is a regression test.
"""
