"""A cluster on this machine, to try things out: `quorumlog cluster`, and cluster.sh in a source tree.

All files are in one directory. `cluster` has the ports, the token and the numbers of the nodes. nI/data,
nI/log and nI/pid belong to node I. A pid file has the process id and its start time in kernel ticks. A signal
goes only to a process of which both match, so it never hits another one with a recycled id.

No process supervises the nodes. If a command is killed, the next one finds the
running nodes by their pid files, and the members by their peer URLs. Injected faults exist only in the memory
of the nodes.

    settings     where a cluster is, from the environment
    numbering    which ports its nodes have
    record       the file `cluster`: ports, and which nodes there are
    node         one node: its files, its addresses and its process
    ports        who holds a port, and which are free
    listening    whether a port is taken
    sockets      whether the file system can hold the Unix sockets of the nodes
    discovery    finds the running nodes, for commands that were not told of them
    defaults     where commands send their requests unless they are told
    names        resolves the node names that users type
    launch       starts a node
    stale        finds the nodes whose directory has moved, or whose code has changed
    shadowing    keeps an application's modules from shadowing our packages
    child        starts processes that do not outlive this one, for temporary clusters and tests
    temporary    a cluster that ends with this process, for tests and the benchmark
    scratch      its data directory
    disk         the space that a test cluster needs, and leaves
    restore      makes the nodes of a new cluster from a backup
    probe        checks whether nodes serve requests, and finds the leader
    members      the members that the cluster lists
    faults       cuts, delays and losses on the links between the nodes
    relay        a TCP relay that can delay or break its connections
    operations   what the commands do
"""
