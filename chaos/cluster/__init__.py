"""The processes of a chaos run."""
