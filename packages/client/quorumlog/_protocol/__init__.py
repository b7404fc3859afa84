"""What the library and the coordinator must agree on. It is private, and needs only the standard library.

The protocol of workflows, without I/O. The coordinator runs it on its store, and `quorumlog.testing` on a
dictionary:

    entries      the entries of a journal, and their kinds
    state        the stored state of a workflow
    machine      its state machine, as pure functions
    rewinds      what a rewind undoes, and which entries it makes void
    effects      what a rollback has left, and how a journal shows that
    locks        the queues of the keys that workflows lock
    commands     reads and checks the requests of workers and clients
    responses    builds the answers to their commands
    limits       the limits of those requests
    release      the number by which the coordinator knows whether it can serve a worker
    errors       why a request is refused
    fields       reads the fields of untrusted JSON, which strict_json parses

What else both sides use:

    answers         what the response of a participant means
    grpc_calls      the URLs, metadata and statuses of calls to gRPC methods
    payloads        text or bytes, and how JSON carries them
    refusals        the verdict of a barrier in such a response
    identity        tells a retry from another use of the same id
    payload_digests the hashes by which it compares payloads
    fingerprints    those of what the program states instead
    starts          those of a workflow's arguments
    redeliveries    how a barrier reports an attempt that the cluster does not know
    headers         checks and merges the headers of calls
    signing         signs and verifies calls, in the format of webhooks
    trace_context   validates and forwards W3C trace contexts
    redaction       masks credentials
    backoff         the time before a retry
    pacing          how long a batch of writes waits for the previous one
    hints           the commands that messages suggest to operators
"""
