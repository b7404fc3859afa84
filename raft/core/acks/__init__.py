"""The ack policy, which asks for more copies of a write than a majority (ADR 0015).

types.py         the settings, which are part of the configuration in the log; codec.py has their bytes
policy.py        whether a policy is met. Pure functions
tracker.py       each member's progress; may hold a commit back, or degrade the policy
reachability.py  whether the policy could be met under another leader

The callers that wait for a policy are in raft/semisync.
"""
