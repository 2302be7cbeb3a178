"""Drives `quorumlog mirror`."""

import json
import os

from quorumlog.cli.main import main
from tests.harness.forking import ForkedProcess
from tests.harness.waiting import until
from tests.node.listeners.kafka.cluster import fresh


class Mirror:
    def __init__(self, cluster, capsys, folder):
        self.name, self.process, self.log = fresh("mirror"), None, folder / "mirror.log"
        self._cluster, self._capsys = cluster, capsys

    def _words(self, verb, words):
        return ["mirror", verb, self.name, *map(str, words), "-b", self._cluster.bootstrap]

    def start(self, *words):
        with self.log.open("a") as log:
            self.process = ForkedProcess("quorumlog", self._words("run", words), log, log, dict(os.environ))

    def kill(self):
        self.process.kill()
        self.process.wait()

    def __call__(self, verb, *words, code=0):
        self._capsys.readouterr()
        found, said = main(self._words(verb, words)), "".join(self._capsys.readouterr())
        assert found == code, said
        return said

    def status(self, topic):
        self._capsys.readouterr()
        main(self._words("status", ["--output", "json"]))
        topics = json.loads(self._capsys.readouterr().out or "{}").get("topics", ())
        return next((one for one in topics if one["topic"] == topic), {})

    def await_status(self, topic, **wanted):
        until(lambda: wanted.items() <= self.status(topic).items(), f"the status {wanted}", 0.3)
