"""Support for old stored forms: workflows without a journal, and entries without a fingerprint."""
