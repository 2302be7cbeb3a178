"""What an error of a database library means, whichever library has raised or wrapped it."""

_LIBRARIES = ("sqlite3", "psycopg", "asyncpg", "pymysql", "MySQLdb", "sqlalchemy", "django.db")

# PostgreSQL's SQLSTATEs, and MySQL's error numbers.
NO_TABLE = ("42P01", 1146)
DENIED = ("42501", 1142, 1143)
ABORTED = "25P02"
_STATEMENT_EXISTS = "42P05"
_OUTAGES = (
    *("25006", 1290, 1792, 1836),  # read-only
    *("55P03", 1205),  # a lock wait
    *("08000", "08003", "08006", "08P01", "57P01", "57P02", "57P03", 1053, 1927, 2002, 2003, 2006, 2013),
)


def code_of(error: BaseException) -> str | int | None:
    """Return PostgreSQL's SQLSTATE or MySQL's error number."""
    match error.args:
        case (int(number), *_):
            return number
        case ({"C": str(state)},):  # pg8000
            return state
    # MariaDB's connector has both, and its SQLSTATE says too little.
    code = getattr(error, "errno", None) or getattr(error, "sqlstate", None) or getattr(error, "pgcode", None)
    return code or (None if error.__cause__ is None else code_of(error.__cause__))


def is_database_error(error: Exception) -> bool:
    """Whether a database library or the network has raised it."""
    return isinstance(error, OSError) or any(base.__module__.startswith(_LIBRARIES) for base in type(error).__mro__)


def is_outage(error: BaseException) -> bool:
    """Whether the database is read-only, locked or unreachable."""
    if (code := code_of(error)) is not None:
        return code in _OUTAGES
    cause = error.__cause__ or error
    if type(cause).__module__.startswith("psycopg"):  # without a code, it is not from the server
        return any(base.__name__ in ("OperationalError", "InterfaceError") for base in type(cause).__mro__)
    return getattr(cause, "sqlite_errorname", "").startswith(("SQLITE_BUSY", "SQLITE_READONLY"))


def is_mistake(error: Exception) -> bool:
    """Whether the database has refused the statement itself, so that waiting does not help."""
    # Behind a pooler, SQLAlchemy's first query can reuse another process's prepared statement name.
    if code_of(error) in (_STATEMENT_EXISTS, *_OUTAGES):
        return False
    names = {base.__name__ for base in type(error).__mro__}
    return code_of(error) in DENIED or bool(names & {"ProgrammingError", "SyntaxOrAccessError"})
