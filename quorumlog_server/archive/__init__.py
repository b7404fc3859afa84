"""Continuous backup. An *archive* holds copies of the state (*bases*) and the log (in *segments*).

An archive stores commands, not watch events, so that the store's own state machine reproduces revisions,
leases and users. A base is a snapshot rather than a backup, because a backup omits the sessions that identify
retried commands.
"""
