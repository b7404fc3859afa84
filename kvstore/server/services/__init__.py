"""The gRPC services, one module each, and their helpers. They are transport-independent."""
