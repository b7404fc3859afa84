"""Every kind of client call, against every fault of a single node."""
