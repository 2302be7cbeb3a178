"""Archives, backups and mirrors, through the command line. An S3 server's own CPU time is not counted."""

import pytest

from dev.bench.features.row import row
from tests.harness.s3 import BUCKET, log_in, seaweedfs


def location(site, store):
    """Return a new folder, or a place in a new S3 server that this process and its commands are logged in to."""
    folder = site.path()
    if store == "disk":
        return str(folder)
    folder.mkdir()
    endpoint = site.stack.enter_context(seaweedfs(folder))
    log_in(site.stack.enter_context(pytest.MonkeyPatch.context()), endpoint)
    return f"s3://{BUCKET}/{folder.name}"


def archive(site, size, store):
    topic = site.filled_topic(size)
    place = location(site, store)
    with site.meter(size):
        site.command("archive", "run", place, topic, "--until-idle")


def read_archive(site, size, store):
    topic = site.filled_topic(size)
    place = location(site, store)
    site.command("archive", "run", place, topic, "--local", "0s", "--until-idle")
    assert site.client.offsets(topic, at="earliest") == site.client.offsets(topic), "the nodes still have records"
    with site.meter(size):
        site.read(topic, size, archive=place, start="earliest")


def back_up(site, size, store):
    site.filled_topic(size)
    place = location(site, store)
    with site.meter(size):
        site.command("backup", "create", place)


def restore(site, size, store):
    topic = site.filled_topic(size)
    place = location(site, store)
    site.command("backup", "create", place)
    copy = site.name()
    with site.meter(size):
        site.command("backup", "restore", place, "--topic", topic, "--as", copy)
    site.read(copy, size)
    site.client.topics.delete(copy)


STORES = "disk", "s3"
ROWS = [
    *(row(f"data.archive-{store}", "consume", 6000, archive, store=store) for store in STORES),
    *(row(f"data.read-archive-{store}", "consume", 6000, read_archive, store=store) for store in STORES),
    *(row(f"data.backup-{store}", "consume", 6000, back_up, store=store) for store in STORES),
    *(row(f"data.restore-{store}", "send", 6000, restore, store=store) for store in STORES),
]
