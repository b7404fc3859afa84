"""Tests of the Raft library, in folders like those of raft/."""
