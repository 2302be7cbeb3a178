"""`configure` gives a Celery app safe defaults, and leaves the app's own settings alone."""

import subprocess
import sys
from types import SimpleNamespace

import pytest
from celery import Celery
from celery.exceptions import ImproperlyConfigured

from quorumlog.celery import configure
from tests.integrations.celery.shop import add

pytestmark = pytest.mark.processes


@pytest.fixture
def app():
    with Celery(backend="quorumlog://", set_as_current=False) as created:
        yield created


def test_an_app_without_settings_gets_the_safe_ones(app):
    configure(app)
    task = app.task(add, shared=False)
    assert task.acks_late
    assert task.reject_on_worker_lost
    assert app.connection_for_write().transport_options["confirm_publish"]
    assert app.conf.broker_connection_max_retries is None
    assert not Celery(set_as_current=False).conf.broker_transport_options  # other apps are not changed


@pytest.mark.parametrize("call_first", [True, False])
@pytest.mark.parametrize("style", ["update", "object", "namespace", "old names"])
def test_the_apps_own_settings_win_and_its_options_are_merged(app, style, call_first):
    own = {"task_acks_late": False, "broker_transport_options": {"max_retries": 7}}
    if call_first:
        configure(app)
    if style == "update":
        app.conf.update(own)
    elif style == "object":
        app.config_from_object(SimpleNamespace(**own))
    elif style == "namespace":
        app.config_from_object({f"CELERY_{name.upper()}": value for name, value in own.items()}, namespace="CELERY")
    else:
        app.config_from_object({"CELERY_ACKS_LATE": False, "BROKER_TRANSPORT_OPTIONS": {"max_retries": 7}})
    if not call_first:
        configure(app)
    task = app.task(add, shared=False)
    assert (task.acks_late, task.reject_on_worker_lost) == (False, True)
    assert app.connection_for_write().transport_options == {"max_retries": 7, "confirm_publish": True}


def test_send_task_confirms_although_the_options_were_replaced(app):
    configure(app)
    assert app.conf.task_acks_late  # reading a setting makes Celery load them all
    app.conf.broker_transport_options = {"max_retries": 7}
    assert app.connection_for_write().transport_options["confirm_publish"]


def test_the_backend_updates_tasks_that_have_copied_celerys_defaults_but_not_their_own_choices(app):
    class Early(app.Task):
        acks_late = False

    app.conf.task_annotations = {"annotated": {"acks_late": False}}
    options = {"plain": {}, "own": {"acks_late": False}, "inherited": {"base": Early}, "annotated": {}}
    tasks = {name: app.task(add, name=name, shared=False, lazy=False, **own) for name, own in options.items()}
    app.finalize()
    assert not tasks["plain"].acks_late
    assert app.backend
    tasks["later"] = app.task(add, name="later", shared=False)
    assert {name for name, task in tasks.items() if task.acks_late} == {"plain", "later"}
    assert all(task.reject_on_worker_lost for task in tasks.values())


def test_eventlet_is_refused(app):
    configure(app)
    eventlet_pool = type("TaskPool", (), {"__module__": "celery.concurrency.eventlet"})  # needs no eventlet installed
    with pytest.raises(ImproperlyConfigured, match="eventlet"):
        app.WorkController(pool_cls=eventlet_pool)


START_A_WORKER = """
import sys
import celery.bin.celery
app = celery.Celery(broker="memory://", backend=sys.argv[1])
app.Worker(pool_cls="solo", quiet=True)
print(app.conf.task_acks_late, "quorumlog" in sys.modules)
"""


@pytest.mark.sweep(quick=1)
@pytest.mark.slow
@pytest.mark.parametrize(("backend", "expected"), [("quorumlog://", b"True True"), ("rpc://", b"False False")])
def test_the_command_line_loads_quorumlog_only_for_its_own_backend(backend, expected):
    assert subprocess.check_output([sys.executable, "-c", START_A_WORKER, backend]).strip() == expected
