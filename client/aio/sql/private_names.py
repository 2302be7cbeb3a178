"""Refuses a release of a database library that lacks a private name which we need.

Users bring these libraries, so no extra caps them. And where a name is used, an error may also mean that the connection
is closed, so a missing name would go unnoticed: a failed handler's work could stay, or a relay could hang.
"""

from functools import cache
from pkgutil import resolve_name

from quorumlog.errors import InvalidRequest

NEEDED: dict[str, dict[str, tuple[str, ...]]] = {
    "aiomysql": {"aiomysql:Connection": ("_password", "_reader", "_result", "_ssl_context", "_writer")},
    "aiosqlite": {"aiosqlite:Connection": ("_conn", "_execute")},
    "asyncpg": {"asyncpg:Connection": ("_top_xact", "_transport"), "asyncpg.transaction:Transaction": ("_state",)},
    "pymysql": {"pymysql.connections:Connection": ("_result", "_sock")},
    "sqlalchemy.dialects.postgresql.asyncpg": {
        "sqlalchemy.dialects.postgresql.asyncpg:AsyncAdapt_asyncpg_connection": (
            "_prepared_statement_cache",
            "_prepared_statement_name_func",
        )
    },
    "sqlalchemy.orm": {
        "sqlalchemy.orm:Session": ("_deleted", "_flushing"),
        "sqlalchemy.orm.identity:IdentityMap": ("_modified",),
    },
    "sqlalchemy.pool.impl.SingletonThreadPool": {"sqlalchemy.pool:SingletonThreadPool": ("_all_conns", "_conn")},
}
"""For objects from this package, module or class: the names that each class must have."""


@cache
def require_private_names(kind: type) -> None:
    """Raise InvalidRequest if the library of this connection, session or pool lacks one."""
    ancestry = [f"{base.__module__}.{base.__name__}." for base in kind.__mro__]
    for origin, classes in NEEDED.items():
        if any(base.startswith(f"{origin}.") for base in ancestry):
            for path, names in classes.items():
                if missing := set(names) - attributes_of(resolve_name(path)):
                    library = origin.partition(".")[0]
                    raise InvalidRequest(
                        f"this release of {library} is not supported: {path} lacks {min(missing)}",
                        hint=f"upgrade quorumlog, or install the release of {library} in its requirements/dev.lock",
                    )


def attributes_of(kind: type) -> set[str]:
    """The names of a class, and those that its methods assign to `self`."""
    assigned = (name for base in kind.__mro__ for name in vars(base).get("__static_attributes__", ()))
    return {*dir(kind), *assigned}
