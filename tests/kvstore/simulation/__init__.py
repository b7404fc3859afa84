"""A cluster of the real store on a virtual clock, network and disk, with the real client library.

    world.py         a seed's faults, clients and checks. Begin here
    members.py       raft.Node with the store and its services
    planted_bugs.py  bugs that the simulation must find

`python -m tests.kvstore.simulation` runs many seeds. raft.testing has the simulator. The clients and the
judge are those of the long runs (tests/soak). Clients reach members through
tests/support/kvstore/channel.py.
"""
