"""A workflow's journal, which Temporal calls its event history, as its owner sees it."""
