"""The client side of participants: which services the coordinator may call, when, and how."""
