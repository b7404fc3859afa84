"""Simulated machines, on which unmodified members and clients run: ngrpc, HTTP and LevelDB included.

    loop.py         virtual time, and processes that can be paused and killed
    network.py      TCP over links with a delay, a bandwidth and cuts
    sockets.py      that network behind the interfaces of `socket` and the event loop
    disk.py         the speed, free space and page cache of a disk. Its files are real
    system.py       leads clocks, random numbers, sockets and threads to all of these
    machine.py      a member under a supervisor
    participant.py  a service for the coordinator to call
    world.py        runs a script with some machines, and records what happens

Computing takes next to no virtual time, and all clocks agree. A kill loses what the process had in memory,
and a reboot also its unsynced writes. Only tests/powercut loses unsynced changes of directories.
"""
