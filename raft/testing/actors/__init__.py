"""The users of a simulated cluster: clients, and operators that change the members and the ack policy."""
