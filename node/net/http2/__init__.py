"""gRPC over HTTP/2 (RFC 9113) on the node's event loop.

grpc.aio passes each read and write through two other threads, which costs more than replicating a small record.
"""
