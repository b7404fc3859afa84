"""Seeded random walks through one wide model, in which every kind of event may occur.

swarm.py        what a seed draws: the cluster, the kinds of events, and how often each occurs
walk.py         the choice of each step, including what the network does
cluster.py      takes steps in place, and checks each
contract.py     what a core promises to its driver (raft/core/ready.py)
evidence.py     what each member has heard, according to the messages that were delivered
rules.py        what a member must have heard before it votes, leads, commits or answers a read
offer_rules.py  the same for commit offers, the reads that wait for them, and ack reports
verdicts.py     no member says that an ack policy is met unless it is
liveness.py     after the last fault, the cluster serves again
trace.py        the replay of a trace, and its minimisation
"""
