"""Snapshots of the whole state: sent to another member, or saved as a backup.

    between members    checkpoint.py sends the state's files, or source.py its records (chunks.py). sink.py
                       builds a state from either, and switches to it
    backups            contents.py selects the records, and backup.py has the file format. restore.py builds
                       a new cluster's state from a backup
    large values       shared_values.py lets both carry each of them once, and gather.py reads them in bulk
    etcd's snapshots   etcd/ converts them in both directions, and formats.py opens a file of either kind

Read source.py first.
"""
