"""Modules generated from `proto/coordinator/pb` by `proto/generate`."""
