"""The project's own uses of the simulator in raft/testing. `python -m tests.raft_simulator --help` runs it.

runs/          one run as plain values, many seeds and their summary, and the shrinking of a failing run
runtime/       the same simulation with complete nodes (raft.Node), and planted bugs of the runtime
hosts/         hosts that start empty, rejoin or are copied
event_loop.py  the virtual event loop of the last two
joint_bugs.py  planted bugs of joint consensus
"""
