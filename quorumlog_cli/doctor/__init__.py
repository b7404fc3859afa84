"""Diagnoses a running cluster or a stopped member's data, and suggests remedies."""
