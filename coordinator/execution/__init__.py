"""Executes transactions. Each node calls the participants of those that it has accepted.

executor_registry   which nodes execute transactions, and who owns each transaction
membership          joins the registry, sends heartbeats, and fences executors that send none
timer_queue         when each unfinished transaction is due
executor            starts a runner for each transaction that is due
runner              drives one transaction: decides, writes, calls
calls               a runner's calls in flight
outcomes            what a call changes in its transaction, and the backoff before a retry
reused_ids          what follows when a barrier knows the id from another transaction
redeliveries        looks up the steps of an earlier attempt with other payloads
message_attempts    gives a message the payloads of the attempt that commits
retention           removes finished transactions
trimming            frees space in a full etcd, where retention cannot run
"""
