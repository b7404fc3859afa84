"""The file format of `quorumlog export`, and the validation and writes of `quorumlog import`."""
