"""What users do in a simulated cluster. Each client judges what it is told.

history.py       writes, reads, watches, leases and locks, compared with the store's history
unretried.py     bulk loads, bursts and reads at a revision, which a healthy cluster must not refuse
acks.py          whether a write is on the disks that its response reports
leader_reads.py  whether small reads at the leader are prompt
sagas.py         sagas and their participants
"""
