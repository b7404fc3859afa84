"""Other people's clients against real members, and comparisons with newer releases of etcd.

grpcio sends the requests of DTM's gRPC clients. DTM's own code does not run here.
"""
