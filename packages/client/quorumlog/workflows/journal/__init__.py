"""The owning worker's view of a workflow's journal, which Temporal calls the event history."""
