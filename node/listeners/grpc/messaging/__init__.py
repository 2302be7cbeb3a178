"""The two calls of `proto/messaging.proto`, which any node answers."""
