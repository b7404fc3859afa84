"""The exceptions that all adapters raise."""


class InvalidUsage(TypeError, ValueError):
    """The program uses its database in a way that cannot work, so a retry would not help."""


class UnstorableText(InvalidUsage):
    """The encoding of the database or the connection cannot represent an id, a key or other text."""


class RowExists(Exception):
    """An insert failed because another transaction just stored a row with the same key."""


class NotReplicated(Exception):
    """The database committed or prepared a transaction that may not have reached its synchronous standby."""

    def __str__(self) -> str:
        return (
            f"the database accepted the transaction, but {self.args[0]}. A failover may lose it, so the"
            " outcome is unknown. It is safe to retry"
        )
