"""The TCP relay with which tests delay or break a connection."""

from quorumlog_cli.cluster.relay import Relay, Splice

__all__ = ["Relay", "Splice"]
