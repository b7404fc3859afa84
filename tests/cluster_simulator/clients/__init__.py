"""What users do in a simulated cluster. Each client judges what it is told.

workers.py            write, read, hold leases, take locks and win elections; a user with few permissions
history.py            runs these and the watches, and compares what they were told with the store's history
unretried.py          steady calls, bulk loads, bursts, late retries and expiries, on plain_calls.py
acks.py               whether a write is on the disks that its response reports
leader_reads.py       whether small reads at the leader are prompt
transactions.py       sagas, TCC, XA and messages
transaction_rules.py  judges their calls
"""
