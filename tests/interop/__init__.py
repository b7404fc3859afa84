"""Other people's clients against a real member.

So far that is grpcio, which sends the requests of DTM's gRPC clients. DTM's own code does not run here.
"""
