"""Errors of drivers that work only through SQLAlchemy, and so are not among the development packages."""

import pytest
from sqlalchemy.exc import ProgrammingError

from quorumlog.aio.sql.failures import code_of, is_mistake, is_outage

pytestmark = pytest.mark.processes


def of_pg8000(state):
    return Exception({"S": "ERROR", "C": state, "M": "text"})


def of_mariadb(number):
    error = Exception("text")
    error.errno, error.sqlstate = number, "HY000"
    return error


@pytest.mark.parametrize(
    ("make", "code", "passes"),
    [(of_pg8000, "25006", True), (of_pg8000, "42P01", False), (of_mariadb, 1290, True), (of_mariadb, 1146, False)],
)
def test_the_code_decides_whether_waiting_helps(make, code, passes):
    error = ProgrammingError("statement", {}, make(code))
    error.__cause__ = error.orig
    assert (code_of(error), is_outage(error), is_mistake(error)) == (code, passes, not passes)
