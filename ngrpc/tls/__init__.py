"""TLS: credentials from files, the server's handshake, and the restrictions on connections."""
