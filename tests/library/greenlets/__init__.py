"""The blocking clients in processes that gevent has patched."""
