"""The callback that does nothing."""


def ignore(*_: object) -> None:
    """Take the place of a callback whose object has ended.

    A callback to an object's owner makes a reference cycle. Once it is replaced, both are freed at once.
    """
