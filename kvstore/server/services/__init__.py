"""The gRPC services, one module each, and their parts. They do not know the transport."""
