"""Semi-sync acknowledgements beyond a majority (the ack policy), and asynchronous ones by the leader alone.

policy.py decides whether a policy is met. tracker.py tracks each member's progress, and may hold a commit
back. waits.py holds applied writes until enough members have acknowledged them, and verdict.py decides when
they have. requests.py has what one write may ask for, leader_acks.py the leader-only level, and stats.py the
counters. health.py tells operators whether writes are meeting the policy, and reachability.py tells the
leader whether they would under another voter.
"""
