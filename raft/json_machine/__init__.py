"""JsonMachine: a ready-made state machine for a small state in memory. raft/replicas has its votes."""
