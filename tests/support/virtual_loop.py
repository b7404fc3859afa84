"""The event loop on virtual time, as tests of all layers use it."""

from quorumlog.testing.virtual_loop import VirtualLoop, now_ns, run_virtually

__all__ = ["VirtualLoop", "now_ns", "run_virtually"]
