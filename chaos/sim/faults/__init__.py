"""Simulated faults."""
