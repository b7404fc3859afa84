"""The files of `quorumlog export`, and how `quorumlog import` checks them and writes their keys."""
