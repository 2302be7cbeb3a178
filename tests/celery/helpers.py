"""Plays a chord's members, and reads what tasks have sent or noted."""

import json

from celery import chord
from celery.app.task import Context

from quorumlog.celery.capture import capture


def members_of(app, size):
    """Return a function that ends a member of a new chord, as a worker does."""
    result, messages = capture(chord([app.tasks["echo"].s(n) for n in range(size)], app.tasks["total"].s()))
    assert len(messages) == size  # and no task that polls

    def finish(n, redelivered=False):
        body, task_id = json.loads(messages[n].value)[2]["chord"], result.parent.results[n].id
        request = Context(id=task_id, chord=body, delivery_info={"redelivered": redelivered})
        app.backend.mark_as_done(task_id, n, request=request, store_result=False)

    return finish


def bodies(app):
    """Take the arguments of the tasks in the queue."""
    with app.connection_for_read() as connection:
        queue = app.amqp.queues["celery"](connection.default_channel)
        queue.declare()
        return [message.decode()[0][0] for message in iter(lambda: queue.get(no_ack=True), None)]


def lines(file):
    return file.read_text().split() if file.exists() else []
