"""The continuous backup: an *archive* holds copies of the state, its *bases*, and the log in *segments*.

    files.py       the stored format
    catalog.py     tells the archives in a directory apart, and finds the newest
    writer.py      appends to an archive, recovers it after a crash, and deletes old files
    archiver.py    fetches the log and the bases from a cluster (kvstore.server.services.archive)
    survey.py      verifies an archive, and finds the moments that it can restore
    replay.py      rebuilds the state of such a moment, and saves it as a backup

An archive has commands, not watch events, so the store's own state machine reproduces revisions, leases and
users. A base is a snapshot, not a backup: a backup lacks the sessions, which decide whether a command is a
retry.
"""
