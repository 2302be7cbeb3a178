"""The ZeroMQ bridge. It needs the `zmq` extra."""
