"""The part of gRPC over HTTP/2 (RFC 9113) that peers use, on the event loop. See docs/contributors/transport.md.

grpc.aio passes each read and write through two other threads, which costs more than replicating a small record.
"""
