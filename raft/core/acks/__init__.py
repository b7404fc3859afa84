"""The settings of an ack policy, which are part of the configuration in the log (ADR 0015).

types.py has the settings, and codec.py their bytes. Whether a policy is met is judged in raft/semisync.
"""
