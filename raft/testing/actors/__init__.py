"""The users of a simulated cluster: clients, and operators that change the membership and the ack policy."""
