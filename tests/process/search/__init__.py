"""The search for faults and the warnings, in a pytest of their own, on the test files in `programs`."""
