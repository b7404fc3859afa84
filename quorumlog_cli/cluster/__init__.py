"""A local cluster for experiments: `quorumlog cluster`, or cluster.sh in a source tree.

All files are in one directory. The file `cluster` holds the ports, the token and the node numbers. nI/data,
nI/log and nI/pid belong to node I. A pid file holds the process id and its start time in kernel ticks. Both
must match before a process is signalled, so a signal never reaches a process with a recycled id.

No process supervises the nodes. If a command is killed, the next one finds the
running nodes by their pid files, and the members by their peer URLs. Injected faults exist only in the memory
of the nodes.

`operations` implements the commands; `temporary` provides clusters for tests, demos and the benchmark.
"""
