"""Repair of damaged or lagging replicas, and recovery without a quorum."""
