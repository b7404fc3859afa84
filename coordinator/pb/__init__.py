"""Modules that `proto/generate` writes from `proto/coordinator/pb`."""
