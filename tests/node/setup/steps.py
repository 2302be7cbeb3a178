"""What the tests of hosts do again and again, with the set-up folder `prod`."""

import re
import shutil
from pathlib import Path

import quorumlog


def administrator():
    """A client that logs in as prod/admin.env says."""
    variables = dict(re.findall(r"export (\w+)=(.*)", Path("prod/admin.env").read_text()))
    login = {}
    if "QUORUMLOG_USER" in variables:
        login = {"user": variables["QUORUMLOG_USER"], "password": Path("prod/admin-password").read_text().strip()}
    return quorumlog.connect(variables["QUORUMLOG_BOOTSTRAP"], tls=variables["QUORUMLOG_CLIENT_TLS"], **login)


def write_record(replicas):
    """Create a topic with one record, which `assert_record_is_kept` looks for."""
    with administrator() as client, client.producer() as producer:
        client.topics.create("orders", partitions=1, replicas=replicas)
        producer.send("orders", b"kept").result()


def assert_record_is_kept():
    with administrator() as client, client.consumer("orders", start="earliest", stop="latest") as consumer:
        assert [record.value for record in consumer] == [b"kept"]


def copy_releases(*, source, target):
    """Give a host another's installed releases, which saves it several seconds of pip."""
    for release in source.releases.iterdir():
        if not (target.releases / release.name).exists():
            shutil.copytree(release, target.releases / release.name, symlinks=True)
