"""Plays a chord's members, and reads what tasks have sent or noted."""

import json

from celery import chord
from celery.app.task import Context

from quorumlog.celery.capture import capture


def chord_body_of(message):
    """The signature of the chord's body, from a member's message. That holds [args, kwargs, what follows the task]."""
    return json.loads(message.value)[2]["chord"]


def new_chord(app, size):
    """Create a chord without publishing it. Return `finish`: `finish(n)` ends member n with the result n.

    As in a worker, the member that ends the chord publishes its body, whose argument is the list of results.
    """
    result, messages = capture(chord([app.tasks["echo"].s(n) for n in range(size)], app.tasks["total"].s()))
    assert len(messages) == size  # and no task that polls

    def finish(n, redelivered=False):
        body = chord_body_of(messages[n])
        task_id = result.parent.results[n].id
        request = Context(id=task_id, chord=body, delivery_info={"redelivered": redelivered})
        app.backend.mark_as_done(task_id, n, request=request, store_result=False)

    return finish


def take_bodies(app):
    """Empty the queue, and return the first argument of each task in it. Those are chords' bodies, or errbacks."""
    with app.connection_for_read() as connection:
        queue = app.amqp.queues["celery"](connection.default_channel)
        queue.declare()
        return [message.decode()[0][0] for message in iter(lambda: queue.get(no_ack=True), None)]


def lines(file):
    """What tasks have noted in a file, one word on each line. Empty if there is no file yet."""
    return file.read_text().split() if file.exists() else []
