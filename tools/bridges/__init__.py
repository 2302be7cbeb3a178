"""Bridges: clients of a cluster that serve programs of other messaging systems."""
