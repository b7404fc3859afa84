"""Whole clusters of the real server, with all features at once, on virtual time. A seed determines a run.

    simulation.py    the phases of a run. Begin here
    loads.py         the kinds of load, of which a seed has one
    settings.py      what else a seed chooses
    cluster.py       founds that cluster, and tells its state
    faults.py        what goes wrong for a while
    replacements.py  machines that are replaced, and return
    clients/         what users do, and what they may be told
    health.py        judges failed calls: each needs a fault that explains it
    availability.py  judges whether a healthy majority serves every kind of call
    tolerance.py     which losses a cluster survives
    planted_bugs.py  bugs that random seeds must find
    scripted.py      runs scripted tests on the same machines
    round_trips/     scripted tests that count round trips among distant members
    world/           the simulated machines

`python -m tests.cluster_simulator --help` says how to run seeds.
"""
