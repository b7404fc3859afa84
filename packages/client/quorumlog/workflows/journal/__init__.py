"""A workflow's journal as its owner sees it, and the connection to the coordinator that stores it."""
