"""gRPC on the compiled HTTP/2 module. From top to bottom:

server, client              what applications use, with `handlers`
server_call, client_call    one call on each side; `call` is their common part
link                        a connection on a socket, with keepalive and timeouts
"""
