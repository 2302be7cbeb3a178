"""Tells of a call of a connection's `rollback`, for libraries in which that leaves no trace.

Its caller still has the connection then, so a query is safe. After the handler, a pool may have lent it again.
"""

import inspect
import weakref
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from typing import Any

type Listener = Callable[[], Coroutine[Any, Any, None]]


def after_rollback(connection: Any, listener: Listener) -> None:
    """Run the method `listener` after the next rollback, if its object is still alive. It replaces an earlier one."""
    is_proxy = type(connection) is not connection.__class__  # a tracing library's, which the connection may outlive
    if not is_proxy and isinstance(vars(connection).get("rollback"), _Rollback | None):
        connection.rollback = _Rollback(connection, listener)


class _Rollback:
    """Stands in for the method once. Its references are weak, or an abandoned connection would keep its locks."""

    def __init__(self, connection: Any, listener: Listener) -> None:
        self._connection = weakref.ref(connection)
        self._listener = weakref.WeakMethod(listener)

    def __call__(self) -> Awaitable[None] | None:
        if (connection := self._connection()) is None:
            return None
        vars(connection).pop("rollback", None)
        if inspect.isawaitable(rolling_back := connection.rollback()):
            return self._tell(rolling_back)
        with suppress(StopIteration):  # on a blocking connection it never suspends
            self._tell(None).send(None)
        return None

    async def _tell(self, rolling_back: Awaitable[None] | None) -> None:
        if rolling_back is not None:
            await rolling_back
        if (listener := self._listener()) is not None:
            with suppress(Exception):  # the connection is broken, which the program's next statement will show
                await listener()
