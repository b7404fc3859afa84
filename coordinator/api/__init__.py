"""The coordinator's APIs: DTM's over HTTP and gRPC, and our own over HTTP."""
