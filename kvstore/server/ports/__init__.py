"""The transports of a client port: gRPC, and the JSON gateway. They pass each request to a service."""
