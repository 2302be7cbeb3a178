"""The tables of the tasks backend."""
