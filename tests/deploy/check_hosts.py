"""The commands of the guides, on Debian hosts with a real systemd.

The *operator* works in the test's folder, where `prod` is the set-up folder. Hosts see its folder `shared` as /srv.
`admin` is the guide's line of shell that sets the administrator's variables.

`guide` returns a section's code blocks, which the tests run. In "Create a cluster", `create` writes a *bundle* (an
installer) for each host, `install` runs one on its host, and `finish` makes the cluster match the set-up folder.
In "Add or replace a host", `add` writes the bundle of 10.0.0.4, `join` is `finish` and a rebalance, and `remove` takes
10.0.0.1 out of the cluster.
"""

import re
import shutil
import subprocess
import sys
import threading
import time
from contextlib import contextmanager
from importlib.metadata import version
from operator import call
from pathlib import Path

import pytest

import quorumlog
from quorumlog.node.setup.host.program import program
from tests.compat.release import PREVIOUS
from tests.deploy.guides import blocks, guide
from tests.deploy.hosts import PREVIOUS_COMMIT, Files, base, booted_hosts, on_each, wheels
from tests.deploy.tools import DEPLOY, ROOT, run, tool
from tests.deploy.unit_files import settings
from tests.harness.waiting import until
from tests.node.setup.console import console_status
from tests.node.setup.wheels import with_version

pytestmark = [pytest.mark.usefixtures("own_network"), pytest.mark.processes, pytest.mark.timeout(1800)]
BOOTSTRAP = "10.0.0.1:7070,10.0.0.2:7070,10.0.0.3:7070"
CRYPTOGRAPHY_VERSION = 'version("cryptography")'


@pytest.fixture(scope="module")
def files():
    """Fetched before a test loses its route out."""
    tool("systemd-nspawn")
    return Files(base(), wheels())


@pytest.fixture
def operator(files, tmp_path, monkeypatch):
    """Runs commands on the operator's machine."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PIP_NO_INDEX", "1")
    monkeypatch.setenv("PIP_FIND_LINKS", str(files.wheels))
    (tmp_path / "hosts").write_text("127.0.0.1 localhost\n10.0.0.1 host1\n10.0.0.2 host2\n")

    def shell(script):
        print(time.strftime("%T"), "$", script, flush=True)
        print(said := run("unshare", "--mount", "bash", "-ec", f"mount --bind hosts /etc/hosts\n{script}"), flush=True)
        return said

    return shell


@contextmanager
def writing(bootstrap, tls):
    """Write all the time, and expect every acknowledged record in the end."""
    acknowledged, done = [], threading.Event()
    with quorumlog.connect(bootstrap, tls=tls) as client:
        client.topics.create("ledger", partitions=3, replicas=3)

        def write():
            with client.producer() as producer:
                while not done.wait(0.2):
                    value = b"%d" % len(acknowledged)
                    producer.send("ledger", value, key=value).result()
                    acknowledged.append(value)

        (thread := threading.Thread(target=write, daemon=True)).start()
        try:
            yield
            assert thread.is_alive(), "a write has failed"
        finally:
            done.set()
            thread.join(60)
        with client.consumer("ledger", start="earliest", stop="latest") as consumer:
            assert sorted(record.value for record in consumer) == sorted(acknowledged) != []
        print(f"all {len(acknowledged)} acknowledged records are there")


def until_healthy(variables):
    command = "bash", "-c", f"{variables}\nquorumlog doctor"
    until(lambda: subprocess.run(command, check=False).returncode == 0, "doctor is content", pause=5, seconds=300)


def run_bundle(host, command=None):
    """Copy a host's bundle to it, and run it as the guide says, or with `command`, which names host 1's bundle."""
    if not command:
        _create, command, _finish, _administer = guide("cluster.md", "Create a cluster")
    bundle = f"{host.address}.pyz"
    shutil.copy(f"prod/{bundle}", "shared")
    print(host.run(f"cp /srv/{bundle} .\n{command.replace('10.0.0.1.pyz', bundle)}"), flush=True)


def at_the_same_time(*functions):
    on_each(functions, call)


def metrics_of(host):
    return run("curl", "--silent", "--fail", f"http://{host.address}:7270/metrics")


def node_pid(host):
    return host.run("systemctl show --value --property=MainPID quorumlog")


def evaluate_on(host, expression):
    """Return what the Python of the node's process prints for an expression."""
    python = host.run(f"head -zn1 /proc/{node_pid(host).strip()}/cmdline").strip("\0")
    return host.run(f"{python} -c 'import sys; from importlib.metadata import version; print({expression})'").strip()


def assert_an_archiver_trims_the_ledger(host, operator, admin):
    """Install its unit and give it its permissions as the guides say. It writes to a folder."""
    acl_to_copy, acls_to_trim, _ = blocks((ROOT / "docs/messaging/archive.md").read_text(), "Permissions")
    add_acls = (acl_to_copy + acls_to_trim).replace("logs", "ledger")  # the guide's topic is `logs`
    operator(f"{admin}\nquorumlog cert prod/pki --client archiver\n{add_acls}")
    shutil.copytree("prod/pki/client-archiver", "shared/archive-tls")
    shutil.copy(DEPLOY / "systemd/quorumlog-archive@.service", "shared")
    variables = dict(settings((DEPLOY / "systemd/archive.env").read_text())) | {
        "ARCHIVE_PLACE": "/archive/prod",
        "ARCHIVE_TOPICS": "ledger",
        "ARCHIVE_OPTIONS": "--local 0s",
        "QUORUMLOG_BOOTSTRAP": BOOTSTRAP,
    }
    Path("shared/archive.env").write_text("".join(f"{name}={value}\n" for name, value in variables.items()))
    host.run(
        "useradd --system quorumlog-archive; install -d -o quorumlog-archive /archive\n"
        "install -D -m 0640 -g quorumlog-archive -t /etc/quorumlog/archive-tls /srv/archive-tls/*\n"
        "install -m 0600 /srv/archive.env /etc/quorumlog/archive-lake.env\n"
        "cp /srv/quorumlog-archive@.service /etc/systemd/system; systemctl enable --now quorumlog-archive@lake"
    )
    until(lambda: "quorumlog-archive-" in operator(f"{admin}\nquorumlog group list"), "it runs", pause=5, seconds=120)
    host.run("systemctl stop quorumlog-archive@lake")  # it stores what waits
    print(host.run("journalctl -u quorumlog-archive@lake"))
    assert host.run("systemctl show --value --property=Result quorumlog-archive@lake").strip() == "success"
    consume = "quorumlog consume ledger -o start --until end"
    assert operator(f"{admin}\n{consume}") == ""
    # The first value that `writing` has sent now comes from the archive.
    assert "0" in host.run(f"{consume} --archive /archive/prod -b {BOOTSTRAP} --tls /srv/archive-tls").split()


@pytest.mark.checks("run: under systemd, to a folder", "systemd/quorumlog-archive@.service", "systemd/archive.env")
@pytest.mark.checks("run: under systemd, from bundles", "systemd/quorumlog.service", "systemd/quorumlog@.service")
def test_setting_up_and_changing_hosts(operator, files, tmp_path):
    create, _, finish, administer = guide("cluster.md", "Create a cluster")
    add, join, remove = guide("hosts.md", "Add or replace a host")
    admin = administer.splitlines()[0]

    with booted_hosts(4, files, tmp_path) as (*hosts, fourth):
        operator(create)
        on_each(hosts, run_bundle)
        operator(finish)
        until_healthy(admin)
        operator(administer)
        tls, password = tmp_path / "prod/pki/client-admin", (tmp_path / "prod/admin-password").read_text().strip()
        # The ports are those of gRPC, Kafka, AMQP and MQTT.
        run(sys.executable, ROOT / "tests/deploy/outside.py", tls, "10.0.0.1", 7070, 9092, 5671, 8883)
        assert console_status("10.0.0.1:7370", tls, password) == 200
        assert quorumlog.__version__ in hosts[0].run("sudo -u nobody quorumlog --version")
        assert hosts[0].run("sudo -u nobody grep -rls 'PRIVATE KEY' /etc/quorumlog /root /tmp || true") == ""

        with writing(BOOTSTRAP, tls):
            hosts[1].reboot()
            until_healthy(admin)

            # A fourth host joins, with two nodes.
            operator(add)
            operator(*guide("hosts.md", "Several nodes on a host"))
            run_bundle(fourth)
            assert "1, 2, 3, 4, 5" in operator(f"{admin}\n{join}")
            assert console_status(f"{fourth.address}:7371", tls, password) == 200

            # A renewal restarts nothing.
            operator(*guide("hosts.md", "Renew certificates"))
            before = node_pid(hosts[2])
            run_bundle(hosts[2])
            hosts[2].run("systemctl reload quorumlog")
            until(lambda: "reloaded its TLS files" in hosts[2].run("journalctl -u quorumlog"), pause=1)
            assert node_pid(hosts[2]) == before

            # The first host fails, and is removed.
            hosts[0].run("systemctl stop quorumlog")
            assert "nodes 2, 3, 4, 5" in operator(remove)
            until_healthy(admin)
        assert_an_archiver_trims_the_ledger(hosts[1], operator, admin)


@pytest.mark.checks("run: under systemd, through a second year", "quorumlog-host", "systemd/quorumlog-backup.service")
def test_the_second_year(operator, files, tmp_path, subtests):
    create, install, finish, administer = guide("cluster.md", "Create a cluster")
    schedule_backups, try_backup = guide("hosts.md", "Back up each night")
    _, join, remove = guide("hosts.md", "Add or replace a host")
    admin = administer.splitlines()[0]
    tested = version("cryptography")
    patched = f"{tested}.post1"

    def renewal_with_a_connected_program():
        assert re.search("client shop.*certificate", operator(f"{admin}\nquorumlog doctor || true"))
        assert 'client="shop"' in "".join(map(metrics_of, hosts))
        show_certificates = "cat /etc/quorumlog/tls/tls.crt", "cat /etc/quorumlog/backup-tls/tls.crt"
        certificates = set(map(hosts[0].run, show_certificates))
        processes = list(map(node_pid, hosts))
        (renew,) = guide("hosts.md", "Renew certificates")
        assert "client-shop" in operator(f"unset PIP_FIND_LINKS\n{renew}")
        on_each(hosts, run_bundle)
        shutil.copytree("prod/pki/client-shop", "shop", dirs_exist_ok=True)
        run("openssl", "x509", "-in", "shop/tls.crt", "-checkend", 360 * 86400)  # valid for 360 more days
        until(lambda: "reloaded its TLS files" in hosts[0].run("journalctl -u quorumlog"), pause=1)
        assert certificates.isdisjoint(map(hosts[0].run, show_certificates))
        assert list(map(node_pid, hosts)) == processes
        hosts[0].run(try_backup)
        print(hosts[0].run("quorumlog backup verify /backups/prod"))

    def a_lost_folder():
        operator("mv prod lost && mkdir -p prod/pki && cp -r lost/pki/authority prod/pki")
        assert "nodes 1, 2, 3, 4" in operator(*guide("hosts.md", "An old or lost folder"))
        before = node_pid(hosts[2])
        run_bundle(hosts[2])
        assert node_pid(hosts[2]) == before
        run_bundle(hosts[2], f"systemctl kill --signal=KILL quorumlog\n{install}")  # it waits for the restart

    def a_patched_dependency():
        (patch,) = guide("hosts.md", "Patch a dependency")
        assert evaluate_on(hosts[1], CRYPTOGRAPHY_VERSION) == tested
        print(hosts[1].run(re.sub(r"==\S+", f"=={patched}", patch)), flush=True)
        assert evaluate_on(hosts[1], CRYPTOGRAPHY_VERSION) == patched

    def repair_for_the_new_python():
        (repair,) = guide("hosts.md", "A new Python")
        assert "nodes need Python 3.14" in hosts[2].run(repair, code=1)
        hosts[2].run("ln -sf /opt/another/bin/python3.14 /usr/local/bin")
        print(hosts[2].run(repair), flush=True)
        assert evaluate_on(hosts[2], "sys.base_prefix") == "/opt/another"
        assert evaluate_on(hosts[2], CRYPTOGRAPHY_VERSION) == tested

    def a_new_python_during_a_patch():
        """hosts[2] loses its Python, and is down until `quorumlog-host repair` has run there.

        hosts[1] is patched meanwhile. It must delay its restart, or the writer's partitions could lose their majority.
        """
        hosts[2].run("mv /opt/python3.14 /opt/another")
        hosts[2].run("systemctl restart quorumlog", code=1)
        at_the_same_time(repair_for_the_new_python, a_patched_dependency)

    def a_returning_host():
        name_it, rejoin = guide("hosts.md", "Bring a removed host back")
        hosts[0].run("systemctl stop quorumlog")
        assert "nodes 2, 3, 4\n" in operator(remove)
        hosts[0].reboot()
        operator(name_it)
        shutil.copy("prod/10.0.0.1.pyz", "shared")
        assert rejoin.strip() in hosts[0].run(f"cp /srv/10.0.0.1.pyz .\n{install}", code=1)
        run_bundle(hosts[0], rejoin)
        assert "nodes 2, 3, 4, 5" in operator(f"{admin}\n{join}")
        hosts[0].run("test -e /var/lib/quorumlog/removed-node-1-*/data/identity")

    with booted_hosts(4, files, tmp_path) as hosts:
        patched_wheels = tmp_path / "shared/index"
        patched_wheels.mkdir()
        with_version("cryptography", patched, patched_wheels)
        # A host's pip finds its wheels in /mnt. Let it find the patched cryptography too.
        on_each(hosts, lambda host: host.run("sed -i 's|/mnt|/mnt /srv/index|' /etc/pip.conf"))
        operator(f"{create.strip()} {hosts[3].address}")  # so that a removed host's replicas have a place
        on_each(hosts, run_bundle)
        operator(finish + schedule_backups)
        run_bundle(hosts[0])  # its new bundle installs the backup timer
        operator(finish)  # gives the timer its rights
        operator(f"{admin}\nquorumlog cert prod/pki --client shop --days 9; cp -r prod/pki/client-shop shop")
        operator(f"{admin}\nquorumlog acl add shop --role admin --any '*' --cluster")
        with writing(BOOTSTRAP, tmp_path / "shop"):
            for step in renewal_with_a_connected_program, a_lost_folder, a_new_python_during_a_patch, a_returning_host:
                with subtests.test(step.__name__):
                    step()
            # No line reports a problem. `(?!0)` skips the summary, which begins with "PROBLEM 0".
            assert not re.search("(?m)^PROBLEM (?!0)", operator(f"{admin}\nquorumlog doctor || true"))


@pytest.mark.checks("run: with host names and no index", "systemd/quorumlog.service")
def test_hosts_by_name_without_an_index(operator, files, tmp_path):
    download, create = guide("hosts.md", "Without a package index")[0].splitlines()

    def install(host):
        shutil.copy(tmp_path / f"prod/{host.name}.pyz", tmp_path / "shared")
        other = 3 - host.number  # the hosts are 1 and 2
        host.run(f"rm /etc/pip.conf; echo 10.0.0.{other} host{other} >> /etc/hosts; cp /srv/{host.name}.pyz .")
        # With systemd hidden, the bundle names what is missing, and writes no settings.
        refusal = host.run(f"unshare -m sh -c 'mount -t tmpfs none /run/systemd; python3 {host.name}.pyz'", code=1)
        assert "systemd-sysv" in refusal
        print(host.run(f"test ! -e /etc/quorumlog; sudo python3 {host.name}.pyz"))

    with booted_hosts(2, files, tmp_path) as hosts:
        operator(f"git clone -q {ROOT} clone && cd clone && {download} && mv wheels ..")
        operator(f"{create} host1 host2")
        on_each(hosts, install)
        operator("quorumlog setup finish prod; . prod/admin.env; quorumlog topic create orders -r 2")
        assert "two replicas" in operator(". prod/admin.env; quorumlog doctor")
        login = 'printf "user = admin:%s" $(cat prod/admin-password) | curl -K - --cacert prod/pki/client-admin/ca.crt'
        assert "orders" in operator(f"{login} -fsS https://host2:7370/api/topics")


def set_up_by_hand(hosts, operator):
    """Follow the previous release's notes on the units. Returns the administrator's variables and TLS folder."""
    by_hand, initialize = blocks(run("git", "show", f"{PREVIOUS_COMMIT}:deploy/README.md", cwd=ROOT), "systemd")
    initialize = initialize.replace("10.77.0.", "10.0.0.")

    def install(host):
        # The example's node.toml is for node 1, at 10.77.0.1. It is edited just before `systemctl` runs.
        edit = f"s/^node_id = 1/node_id = {host.number}/; /^peers/!s/10.77.0.1/{host.address}/; s/10.77.0/10.0.0/g"
        script = by_hand.replace("node-1", f"node-{host.number}")
        script = re.sub("(?m)^(?=systemctl)", f"sed -i '{edit}' /etc/quorumlog/node.toml\n", script)
        host.run(f"cd clone && git checkout -q {PREVIOUS_COMMIT} && cp -r /srv/pki .\n{script}")

    operator("quorumlog cert pki --node 1=10.0.0.1 --node 2=10.0.0.2 --node 3=10.0.0.3 --client admin")
    shutil.copytree("pki", "shared/pki", ignore=shutil.ignore_patterns("authority"))
    on_each(hosts, install)
    operator(initialize)
    return initialize.splitlines()[0], "pki/client-admin"


def set_up_from_bundles(hosts, operator):
    """Follow the previous release's guide, with its own command. Returns the same as `set_up_by_hand`."""
    page = run("git", "show", f"{PREVIOUS_COMMIT}:docs/cluster/cluster.md", cwd=ROOT)
    create, _, finish, administer = blocks(page, "Create a cluster")
    operator(
        f"git clone -qsn shared/git clone && cd clone && git checkout -q {PREVIOUS_COMMIT}\n"
        f"{sys.executable} -m venv ../previous && ../previous/bin/pip install --quiet '.[node]'"
    )
    operator(f". previous/bin/activate\n{create}")
    on_each(hosts, run_bundle)
    operator(f". previous/bin/activate\n{finish}")
    return administer.splitlines()[0], "prod/pki/client-admin"


@pytest.mark.checks("run: under systemd, from the previous release and back", "quorumlog-host")
@pytest.mark.parametrize("set_up", [set_up_from_bundles, set_up_by_hand])
def test_upgrading_and_going_back(operator, files, tmp_path, set_up):
    upgrade, upgrade_from_wheels, raise_level = guide("upgrading.md", "Steps")
    (roll_back,) = guide("upgrading.md", "Going back")
    head = run("git", "rev-parse", "HEAD", cwd=ROOT).strip()

    def releases():
        """The versions of quorumlog that the nodes run."""
        return set(on_each(hosts, lambda host: evaluate_on(host, 'version("quorumlog")')))

    def upgrade_all():
        print(*on_each(hosts, lambda host: host.run(f"cd clone\n{upgrade}")))
        assert releases() == {quorumlog.__version__}

    def renew_with_the_previous_folder():
        certificate = hosts[0].run("cat /etc/quorumlog/tls/tls.crt")
        operator(*guide("hosts.md", "Renew certificates"))
        on_each(hosts, run_bundle)
        assert hosts[0].run("cat /etc/quorumlog/tls/tls.crt") != certificate
        assert "nodes 1, 2, 3" in operator("quorumlog setup finish prod")

    with booted_hosts(3, files, tmp_path) as hosts:
        run("git", "clone", "--bare", ROOT, tmp_path / "shared/git")
        on_each(hosts, lambda host: host.run("git clone -qsn /srv/git clone"))
        admin, tls = set_up(hosts, operator)
        on_each(hosts, lambda host: host.run(f"cd clone && git checkout -q {head}"))
        operator("git clone -q shared/git new && pip wheel --quiet --no-deps --wheel-dir shared/release ./new")
        Path("shared/release/quorumlog-host").write_bytes(program())
        with writing(BOOTSTRAP, tmp_path / tls):
            assert releases() == {f"{PREVIOUS}.0"}
            print(hosts[0].run(f"cd /srv/release\n{upgrade_from_wheels}"))
            upgrade_all()

            for host in hosts:
                print(host.run(roll_back))
            assert releases() == {f"{PREVIOUS}.0"}
            upgrade_all()
            operator(f"{admin}\n{raise_level}")
            if set_up is set_up_from_bundles:
                renew_with_the_previous_folder()
            until_healthy(admin)

            # With the feature level raised, there is no way back.
            before = node_pid(hosts[0])
            assert "feature level" in hosts[0].run(roll_back, code=1)
            assert node_pid(hosts[0]) == before
