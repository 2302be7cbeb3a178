"""`configure`, which gives a Celery app the settings and hooks with which it loses no task."""

import logging
import threading
from functools import partial
from typing import Any

from kombu.exceptions import OperationalError

from celery import Celery
from celery.utils.imports import instantiate
from quorumlog.celery.groups import read_together
from quorumlog.celery.late import renew_sender, update_tasks
from quorumlog.celery.sending import send_safely
from quorumlog.celery.steps import ConsumerStep, PoolCheck, join_starting_worker

_log = logging.getLogger("quorumlog")
_configuring = threading.RLock()
"""Several threads may load an app's backend at once."""


def _log_retry(error: Exception, _seconds: float) -> None:
    _log.warning("still trying to send a task: %s", error)


_SETTINGS = {
    "task_acks_late": True,
    "task_reject_on_worker_lost": True,
    "broker_connection_max_retries": None,
    "broker_channel_error_retry": True,
}
"""Plain settings. Each applies unless the app sets it."""
_OPTIONS: dict[str, dict[str, Any]] = {
    "broker_transport_options": {"confirm_publish": True},
    # Celery takes a `max_retries` of None to mean 3, so a huge number stands for no limit.
    # `retry_errors` is needed because kombu does not retry the OperationalError of a producer's first connection.
    "task_publish_retry_policy": {"max_retries": 100_000, "retry_errors": (OperationalError,), "errback": _log_retry},
}
"""Settings that are dicts. These entries are merged with the app's own."""
SETTING_NAMES = (*_SETTINGS, *_OPTIONS)


def configure(app: Celery) -> None:
    """Make an app lose no task: confirm publishes, acknowledge late, and wait through outages.

    The result backend `quorumlog://` calls this itself. Any other app calls it after `Celery()`.
    What the app or a task sets itself wins, whether before or after this call.
    Its workers may hold a task for days, and go on through another node when theirs is lost.
    A task fails when it has crashed five pool processes, and is revoked when its `expires` passes in the queue.
    """
    if not isinstance(app, Celery):
        raise TypeError(f"configure takes a Celery app, not {type(app).__name__}")
    with _configuring:
        if ConsumerStep in app.steps["consumer"]:
            return
        app.steps["worker"].add(PoolCheck)  # refuses eventlet
        app.steps["consumer"].add(ConsumerStep)  # holds tasks for long, counts crashes, and notices a lost connection
        # Apply the settings on these signals, because reading them now would load Django's settings too early.
        # They are applied more than once, because the app may replace a dict until it first sends a task.
        app.on_after_configure.connect(_apply)
        app.on_after_finalize.connect(_apply)
        app.amqp_cls = partial(_create_amqp, app.amqp_cls)
        read_together(app)  # a group's results are read in batches
        if app.configured:  # Celery has read its settings already
            _apply(app)
            update_tasks(app)
            join_starting_worker(app)
        if "amqp" in vars(app):
            send_safely(app.amqp)
            renew_sender(app)


def _create_amqp(amqp_cls: object, app: Celery) -> object:
    """Create the app's `amqp`, and apply the settings first: `send_task` gets here without either signal."""
    _apply(app)
    amqp = instantiate(amqp_cls, app=app)
    send_safely(amqp)
    return amqp


def _apply(sender: Celery, **_: object) -> None:
    """Fill in `_SETTINGS` and `_OPTIONS` where the app `sender` has not set them. Safe to repeat."""
    conf = sender.conf
    for name, value in _SETTINGS.items():
        if not _is_set(conf, name):
            conf[name] = value
    for name, options in _OPTIONS.items():
        present = conf[name] or {}
        # The app's own entries win over ours, and ours over Celery's defaults.
        merged = (options | present) if _is_set(conf, name) else (present | options)
        conf[name] = merged
        for spelling in _spellings(conf, name):  # Celery prefers a name with the app's namespace, so set that too
            if any(spelling in layer for layer in conf.maps[:-1]):
                conf[spelling] = merged


def _is_set(conf: Any, name: str) -> bool:
    """Whether the app has set `name`, in any spelling. The last of `conf.maps` has Celery's defaults."""
    return any(spelling in layer for layer in conf.maps[:-1] for spelling in _spellings(conf, name))


def _spellings(conf: Any, name: str) -> list[str]:
    """The names under which an app can set `name`, such as with its namespace, or as the old upper-case name."""
    return [*conf._to_keys(name), *(convert(name) for convert in conf._keys or ())]
