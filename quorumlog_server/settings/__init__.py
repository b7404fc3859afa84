"""The settings of a server, from flags, the environment and configuration files."""
