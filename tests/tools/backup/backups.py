"""Makes, interrupts and reads backups of real nodes."""

import errno

from quorumlog.cli.main import main


def backup(verb, folder, cluster=None, *more):
    """Run `quorumlog backup VERB FOLDER` in this process, and return its exit code."""
    return main(["backup", verb, str(folder), *(["-b", cluster.bootstrap] if cluster else []), *more])


def records(client, topic, **options):
    """The topic's records, by partition and offset. Their leader epochs are set to 0, so that copies compare equal."""
    with client.consumer(topic, stop="latest", **options) as consumer:
        return sorted(record._replace(leader_epoch=0) for record in consumer)


def values(client, topic, **options):
    return [record.value for record in records(client, topic, **options)]


def before_call(patch, owner, method, action, when=lambda *_: True):
    """Patch an async method, so that `action` runs once: before the first call whose arguments satisfy `when`."""
    original = getattr(owner, method)
    pending = [action]

    async def wrapper(self, *given):
        if pending and when(*given):
            pending.pop()()
        return await original(self, *given)

    patch.setattr(owner, method, wrapper)


def fail():
    raise OSError(errno.EIO, "Input/output error")
