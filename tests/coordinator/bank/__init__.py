"""Simulates banks that move money in distributed transactions, with all kinds of faults.

    ledger      one bank: accounts, and all moves of money, behind the barrier of `quorumlog`
    transfers   random transactions between banks
    audit       the rules that must hold at the end
    cluster     nodes on the store of `tests.support.coordinator.replicated`, which can be frozen
    network     the connection to the banks: requests arrive late, twice or never
    simulation  one seed: load with faults, then a time without faults, then the audit, then a restore

test_tenants.py runs the same cluster while one of two tenants stays down.

`python -m tests.coordinator.bank --seeds 1000` runs many seeds, and `--seed N` replays one with details.
`tests.soak.bank` does the same with real processes.
"""
