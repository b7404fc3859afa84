"""Ordinary programs must end as workflows as they do in plain Python."""
