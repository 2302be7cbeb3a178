"""What all parts of the broker use: replicas, routing, liveness and request memory."""
