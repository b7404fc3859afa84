"""Support for old storage formats: workflows without a journal, and entries without a fingerprint."""
