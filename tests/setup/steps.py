"""What the tests of hosts do again and again, with the set-up folder `prod`."""

import re
import shutil
from pathlib import Path

import quorumlog


def administrator():
    variables = dict(re.findall(r"export (\w+)=(.*)", Path("prod/admin.env").read_text()))
    login = {}
    if "QUORUMLOG_USER" in variables:
        login = {"user": variables["QUORUMLOG_USER"], "password": Path("prod/admin-password").read_text().strip()}
    return quorumlog.connect(variables["QUORUMLOG_BOOTSTRAP"], tls=variables["QUORUMLOG_CLIENT_TLS"], **login)


def write_one(replicas):
    with administrator() as client, client.producer() as producer:
        client.topics.create("orders", partitions=1, replicas=replicas)
        producer.send("orders", b"kept").result()


def assert_it_is_kept():
    with administrator() as client, client.consumer("orders", start="earliest", stop="latest") as consumer:
        assert [record.value for record in consumer] == [b"kept"]


def spare_pip(host, installed):
    """Give a host another's releases, which saves several seconds."""
    for release in installed.releases.iterdir():
        if not (host.releases / release.name).exists():
            shutil.copytree(release, host.releases / release.name, symlinks=True)
    return host
