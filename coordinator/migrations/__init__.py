"""Readers and converters for legacy storage formats."""
