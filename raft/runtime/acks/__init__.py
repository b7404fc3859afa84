"""Acknowledgements beyond a majority (the ack policy), and short of one (by the leader alone).

policy.py decides whether a policy is met. tracker.py finds out who has what, and may hold a commit back.
waits.py has the applied writes that wait until enough members have them, and verdict.py decides when they do.
requests.py has what one write may ask for, leader_acks.py the weaker level, stats.py the counters.
"""
