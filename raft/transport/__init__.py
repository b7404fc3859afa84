"""Carries messages and snapshots between members.

Read interface.py first: it is the contract with the runtime.

    interface               the transport protocol, and the callbacks to the runtime
    grpc_transport          the real network: a server, and a stream to each peer
    peer_sender             maintains one of these streams, reconnects, and probes a lost peer
    handshake               the handshake that opens a stream, and admission of peers
    unlisted_peers          peers that are not in the configuration yet
    describe                cluster discovery for a member that is joining
    pipe, grpc_pipe         dedicated connections for snapshots, which are too large for messages
    codec, snapshot_codec   the wire encoding of messages and snapshots
    address, options        URLs of members; settings and TLS
    memory_network          a network inside one process, for tests
    faulty_transport        fault injection around any transport: cut links, delay and loss
"""
