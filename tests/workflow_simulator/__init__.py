"""A seeded simulator of durable workflows: the real workers and the real coordinator, on virtual time.

    simulation.py   one run: its phases and its operator
    clients.py      starts workflows, sends them events and messages, and cancels some
    outbox.py       the same through an outbox, whose relays have faults of their own
    actions.py      an operator who sends events, completes steps, and runs workflows again
    programs.py     generates workflow functions; interpreter.py executes them
    faults.py       crashes, pauses, lost messages, stale nodes, outages, deploys and restores
    loop.py         an event loop with processes, which can be paused and killed
    cluster.py      the coordinator's nodes, on the store of `tests.support.coordinator.replicated`
    workers.py      the workers and a process with only a client, with their threads and their network
    services.py     what steps act on
    history.py      what has happened; checks.py and replays.py judge it
    plants.py       bugs that the simulator must find

test_tenants.py runs the same cluster and workers while one of two tenants stays down.

`python -m tests.workflow_simulator --help` says how to run it.
"""
