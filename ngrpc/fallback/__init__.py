"""The same API on grpcio, for installations without the compiled module."""
