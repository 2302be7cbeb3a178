"""A site's own tests, under Django's runner."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.processes

SETTINGS = """
INSTALLED_APPS = ["quorumlog.django"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "TEST": {"MIGRATE": False}}}
TASKS = {"default": {"BACKEND": "quorumlog.django.Backend", "OPTIONS": {"name": "site"}}}
"""
TESTS = """
from unittest.mock import patch
from django import db, tasks, test
from django.core.management import call_command
from quorumlog import sql

@tasks.task
def nothing(): ...

class Flushed(test.TransactionTestCase):
    def test_first(self):
        with db.transaction.atomic():
            nothing.enqueue()
            assert sql.first_time(db.connection, "id", name="handler")
        assert sql.status(db.connection).ready == 1

    test_second = test_first

class WithoutPostMigrate(Flushed):
    available_apps = ["quorumlog.django"]

    def test_the_question(self):
        nothing.enqueue()
        for answer, left in (("no", 1), ("yes", 0)):
            with patch("builtins.input", return_value=answer):
                call_command("flush")
            assert sql.status(db.connection).ready == left
"""


@pytest.mark.sweep(quick=0)
@pytest.mark.slow
def test_each_test_gets_empty_tables_even_without_migrations(tmp_path):
    (tmp_path / "settings.py").write_text(SETTINGS)
    (tmp_path / "checks.py").write_text(TESTS)
    command = [sys.executable, "-m", "django", "test", "--settings=settings", "checks"]
    assert subprocess.call(command, cwd=tmp_path) == 0
