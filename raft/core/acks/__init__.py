"""The ack policy, which requires more copies of a write than a majority (ADR 0015). tracker.py enforces it in
the core. The callers that wait for it are in raft/semisync."""
