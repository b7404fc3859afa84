"""The whole state in one piece: sent to another member, or saved in a backup.

    between members    source.py cuts the state into chunks (chunks.py), and sink.py rebuilds it from them
    backups            backup.py has the format of the file, restore.py makes a new cluster's state from one

Read source.py first.
"""
