"""The commands that callers at this node have proposed, from `Node.propose` to their results.

table.py          each proposal's state, and when a retry is safe. Read this first
pending.py        the records of that table
window.py         flow control: how much may be in flight
shedding.py       refuses early what would time out in the queue
order.py          keeps the order of the calls across retries
urgent.py         proposals that overtake the queue
shared_rounds.py  lets the proposals of several members share one sync
"""
