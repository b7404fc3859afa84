"""TLS: credentials from files, the server's handshake, and connection restrictions."""
