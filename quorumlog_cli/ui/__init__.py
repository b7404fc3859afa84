"""The live view of the local cluster: `quorumlog cluster ui`.

This process polls the nodes through their fault sockets, and the page polls this process. It stores nothing
on disk, and the nodes do not depend on it: if it is killed, only the timeline and the load's history are
lost, and a scenario in progress is not cleaned up.

    server       listens, and prints the address
    api          the routes, and what their requests may contain
    access       who may use them
    language     the view's own messages, in English and Chinese
    commands     faults and the ack policy: runs the commands that a user would type
    store        put, get and the list of keys, at one node
    write_trace  when each node had a write
    load         background clients, and the check of their history
    scenario     prepares the cluster for a guided scenario, and cleans up after it
    policy       the ack policy of a scenario, and the one to restore
    saga         the services and the order of the guided saga
    sampler      polls the nodes while somebody watches
    timeline     what changed between two samples
    frames       everything that the page draws of one moment
    logs         the recent entries of each node, aligned by index
    network      the faulty links, and the sides of a partition
    states       what one node has reported

`static/ui.js` explains the page.
"""
