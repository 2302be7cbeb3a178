"""Installs the peers into one folder, from Maven Central, conda-forge, the Go module proxy and PyPI."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

from dev.bench.compare import FOLDER

PEERS = Path(os.environ.get("PEERS") or FOLDER / "peers").absolute()
VERSIONS = {"kafka": "4.4.0", "rabbitmq": "4.2.5", "nats": "v2.15.4", "nats-py": "2.17.0"}
REDIS_VERSIONS = {"redis": "8.8.0", "redis-py": "8.2.1"}
"""Not in `make compare`."""
JARS = (
    ("org.apache.kafka", "kafka_2.13", VERSIONS["kafka"]),
    ("org.apache.kafka", "kafka-tools", VERSIONS["kafka"]),
    ("org.apache.logging.log4j", "log4j-slf4j-impl", "2.25.5"),  # the version of Kafka's log4j
)
LOGGING = """\
appender.err.type = Console
appender.err.name = err
appender.err.target = SYSTEM_ERR
rootLogger.level = WARN
rootLogger.appenderRef.err.ref = err
"""


class NotInstalled(Exception):
    """A peer cannot be installed on this machine."""


def java_command(peers: Path) -> list[str]:
    """Return the start of a command that runs a class of Kafka."""
    logging = f"-Dlog4j2.configurationFile={peers / 'kafka/log4j2.properties'}"
    return ["java", "-Djava.net.preferIPv4Stack=true", logging, "-cp", f"{peers / 'kafka/libs'}/*"]


def install(part: str, peers: Path) -> None:
    """Install one of `VERSIONS` or `REDIS_VERSIONS`, unless it is there."""
    stamp, version = peers / f".installed-{part}", (VERSIONS | REDIS_VERSIONS)[part]
    if stamp.exists() and stamp.read_text().strip() == version:
        return
    print(f"installing {part} {version} in {peers}", file=sys.stderr)
    peers.mkdir(parents=True, exist_ok=True)
    folder = peers / part
    match part:
        case "kafka":
            _install_kafka(folder)
        case "rabbitmq" | "redis":
            _run("micromamba", "create", "-q", "-y", "-p", folder, "-c", "conda-forge", f"{part}-server={version}")
        case "nats":
            _run("go", "install", f"github.com/nats-io/nats-server/v2@{version}", GOBIN=str(peers / "bin"))
        case "nats-py" | "redis-py":
            package = "redis" if part == "redis-py" else part
            _run(sys.executable, "-m", "pip", "install", "-q", "--upgrade", "--target", folder, f"{package}=={version}")
    stamp.write_text(version + "\n")


def _install_kafka(folder: Path) -> None:
    coordinates = "<groupId>{}</groupId><artifactId>{}</artifactId><version>{}</version>".format
    dependencies = "".join(f"<dependency>{coordinates(*jar)}</dependency>" for jar in JARS)
    folder.mkdir(exist_ok=True)
    (folder / "log4j2.properties").write_text(LOGGING)
    (pom := folder / "pom.xml").write_text(
        f"<project><modelVersion>4.0.0</modelVersion>{coordinates('local', 'peers', 1)}"
        f"<dependencies>{dependencies}</dependencies></project>\n"
    )
    shutil.rmtree(folder / "libs", ignore_errors=True)
    _run(
        "mvn", "-q", "-B", "-f", pom, "dependency:copy-dependencies", "-DincludeScope=runtime", "-DoutputDirectory=libs"
    )


def _run(program: str, *arguments: str | Path, **env: str) -> None:
    if not shutil.which(program):
        raise NotInstalled(f"installing it needs {program}, which is not on the PATH")
    if code := subprocess.run([program, *arguments], env=os.environ | env, check=False).returncode:
        raise NotInstalled(f"{Path(program).name} failed with exit code {code}")


if __name__ == "__main__":
    install(sys.argv[1], PEERS)
