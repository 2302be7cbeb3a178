import os
import signal
import sys
import time
from functools import cache
from pathlib import Path

from django.db import connections
from django.dispatch import receiver
from django.tasks import task
from django.tasks.signals import task_enqueued, task_finished, task_started

from quorumlog import Reject, connect
from quorumlog.django import RetryLater


@receiver([task_enqueued, task_started, task_finished])
def log_signal(task_result, **_):
    with Path(os.environ["TEST_SIGNALS"], task_result.id).open("a") as file:
        print(task_result.status, file=file)


@cache
def producer():
    return connect().producer()


@task
async def echo(*args, **kwargs):
    return args, kwargs


@task(takes_context=True)
def act(context, *steps):
    """Takes one step in each attempt."""
    match step := steps[context.attempt - 1]:
        case "raise":
            raise OSError("busy \0")
        case "reject":
            raise Reject("never")
        case "pause":
            raise RetryLater(1, pause="queue")
        case "pause without an end":
            raise RetryLater(None)
        case "send":
            producer().send("small", bytes(5000))
        case "return an object":
            return object()
        case "return too much":
            return "x" * (17 << 20)
        case "raise too much":
            raise OSError("x" * (17 << 20))
        case "list connections":
            return [one.alias for one in connections.all(initialized_only=True) if one.connection is not None]
        case "exit":
            sys.exit(1)
        case "crash":
            signal.raise_signal(signal.SIGKILL)
        case "hang":
            time.sleep(600)
    return step


@task(takes_context=True)
def report(context, tenant="public"):
    return tenant


@task
def wait_and_write(path, alias):
    while not Path(path).exists():
        time.sleep(0.05)
    with connections[alias].cursor() as cursor:
        cursor.execute("delete from quorumlog_inbox where name = 'nobody'")
