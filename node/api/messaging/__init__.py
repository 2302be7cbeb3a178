"""`Publish` and `Consume` of `proto/messaging.proto`."""
