"""Checks that a value reaches its reader as it was sent."""
