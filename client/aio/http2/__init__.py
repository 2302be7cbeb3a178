"""gRPC over plain asyncio sockets, for Produce streams and for the processes in which grpcio cannot run.

grpcio's threads do not survive `fork()`, and under gevent its poller blocks the whole process. Shutting it down before
each fork is not enough: uWSGI forks without telling Python, and any other gRPC user in the program (an OTLP exporter, a
cloud SDK) keeps it running. This transport has no threads and no global state.

It frames by itself, because the `h2` package costs a producer clearly more CPU per byte and per message.
"""
