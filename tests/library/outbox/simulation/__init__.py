"""A seeded simulation of the outbox: real relays and consumers on real databases, on virtual time.

    threads.py    the library's threads as greenlets, so that time passes only while all of them wait
    faults.py     what a seed does to the world: speeds, outages, and the faults that each message has met
    databases.py  SQLite or PostgreSQL, which can be slow, down or locked, and lose the answer to a commit
    kafka.py      stands in for librdkafka and its broker
    services.py   a shop and an account, whose processes crash, and the invariants

test_simulation.py runs it. A failure names its seed, which repeats the run.
test_tenants.py runs relays and consumers while one of two tenants stays down.
"""
