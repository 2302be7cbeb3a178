"""Results store exceptions by their import path, so this module must keep its name."""


class TaskAborted(Exception):
    """In a result's `errors`: the worker died, the time limit passed, or the job was given up or is gone."""
