"""Invariants that the simulators check."""
