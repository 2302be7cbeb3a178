"""A release of a database library that has renamed a private name is refused before any work is done with it."""

import pytest
import sqlalchemy
from sqlalchemy.orm import Session

from quorumlog import InvalidRequest, sql
from quorumlog.aio.sql.private_names import require_private_names


@pytest.mark.parametrize(("kind", "name"), [(Session, "_flushing"), (sqlalchemy.SingletonThreadPool, "_all_conns")])
def test_a_library_without_a_private_name_is_refused(kind, name, monkeypatch):
    renamed = tuple(f"{attribute}_2" if attribute == name else attribute for attribute in kind.__static_attributes__)
    monkeypatch.setattr(kind, "__static_attributes__", renamed)
    require_private_names.cache_clear()
    engine = sqlalchemy.create_engine("sqlite://", poolclass=sqlalchemy.SingletonThreadPool)
    with Session(engine) as session, pytest.raises(InvalidRequest, match=name):
        sql.create_tables(session)
    engine.dispose()
