"""The continuous backup: an *archive* holds copies of the state, its *bases*, and the log in *segments*.

An archive has commands, not watch events, so the store's own state machine reproduces revisions, leases and
users. A base is a snapshot, not a backup: a backup lacks the sessions, which decide whether a command is a
retry.
"""
