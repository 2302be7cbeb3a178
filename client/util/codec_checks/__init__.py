"""Warnings about values that a codec does not bring back as they were sent."""
