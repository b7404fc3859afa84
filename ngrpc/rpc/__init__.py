"""gRPC on the compiled HTTP/2 module. Layers, from top to bottom:

server, client              the public API, along with `handlers`
server_call, client_call    one call on each side; `call` is their base class
link                        a connection on a socket, with keepalive and timeouts
"""
