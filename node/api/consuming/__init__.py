"""`Consume` of `proto/messaging.proto`: `source` finds what a stream reads, and `stream` serves it."""
