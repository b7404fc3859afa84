"""A cluster on this machine, to try things out: `quorumlog cluster`, and cluster.sh in a source tree.

All files are in one directory. `cluster` has the ports, the token and the numbers of the nodes. nI/data,
nI/log and nI/pid belong to node I. A pid file has the process id and its start time in kernel ticks. A signal
goes only to a process of which both match, so it never hits another one with a recycled id.

No process supervises the nodes. If a command is killed, the next one finds the
running nodes by their pid files, and the members by their peer URLs. Injected faults exist only in the memory
of the nodes.

`operations` has the commands, and `temporary` the clusters of tests, demos and the benchmark.
"""
