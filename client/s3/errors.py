"""The error of a store."""

from quorumlog.errors import Fatal


class StoreError(Fatal):
    """The store has failed, which says nothing about the files in it."""

    transient = False
    """Whether the request may succeed later. It has been repeated already."""
