"""Makes, interrupts and reads backups of real nodes."""

from quorumlog.cli.main import main


def backup(verb, folder, cluster=None, *more):
    return main(["backup", verb, str(folder), *(["-b", cluster.bootstrap] if cluster else []), *more])


def records(client, topic, **options):
    with client.consumer(topic, stop="latest", **options) as consumer:
        return sorted(record[:-1] for record in consumer)  # without the leader epoch


def values(client, topic, **options):
    return [record[5] for record in records(client, topic, **options)]


def before_call(patch, owner, method, action, when=lambda *_: True):
    """Run `action` once, before the first matching call."""
    original, actions = getattr(owner, method), [action]

    async def wrapper(self, *given):
        if actions and when(*given):
            actions.pop()()
        return await original(self, *given)

    patch.setattr(owner, method, wrapper)


def fail():
    raise OSError(5, "Input/output error")
