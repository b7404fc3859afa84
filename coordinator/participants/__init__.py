"""The services that take part in transactions: which of them the coordinator may call, when, and how."""
