"""The error that a failed request to an S3 object store raises."""

from quorumlog.errors import Fatal


class StoreError(Fatal):
    """A request to the object store has failed. That does not mean that its files are damaged or missing."""

    transient = False
    """Whether the request may succeed later, although the retries so far have failed."""
    needs_new_keys = False
    """Whether the store does not accept the credentials. Only a new process gets others from its environment."""
