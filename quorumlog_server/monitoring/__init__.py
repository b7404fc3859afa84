"""The HTTP endpoints for health probes and monitoring, with etcd's paths, responses and metrics."""
