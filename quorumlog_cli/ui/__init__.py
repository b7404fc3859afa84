"""The live view of the local cluster: `quorumlog cluster ui`.

This process polls the nodes through their fault sockets, and the page polls this process. It stores nothing
on disk, and the nodes do not depend on it: if it is killed, only the timeline and the load's history are
lost, and a scenario in progress is not cleaned up.

Start reading at `server` and `api`. `static/ui.js` documents the page.
"""
