"""Raft itself, as a pure state machine: no I/O and no clock. Randomness is passed in.

raft.py               elections, replication and commit, in the order of the paper's Figure 2. Read this first
leader.py             the rules for leaders; progress.py has what a leader knows of each follower
ready.py              the contract with the code that drives the core
raw_node.py           the only class that this code calls; view.py has what it may read
log.py                the entries, and the commit index

rivals.py             which of two pre-candidates withdraws, to avoid a split vote
reads.py              linearizable reads
deferred_messages.py  what a leader sends a few milliseconds later, if that is still needed
follower_commit.py    a follower commits what it and the leader have on disk
reconfiguration.py    membership changes, with changes.py and configurations.py
transfers.py          leadership transfer; placement.py decides who should lead, and links.py who could
recovery.py           members that lost durable data
acks/                 the ack policy, which may hold commits back
"""
