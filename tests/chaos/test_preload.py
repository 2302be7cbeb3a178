"""What stands between a node and its operating system: small programs write, sync, rename and are killed."""

import json
import random
import signal
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from quorumlog.chaos.cluster import preload as preloading
from quorumlog.chaos.cluster.preload import CompilerMissing, Preload, compile_library
from quorumlog.chaos.faults.power import lose_unsynced
from quorumlog.chaos.run.setup import SETTINGS

pytestmark = [pytest.mark.slow, pytest.mark.processes]

DIES = "\nimport os, signal; os.kill(os.getpid(), signal.SIGKILL)"


@pytest.fixture
def data(tmp_path: Path) -> Path:
    (tmp_path / "data").mkdir()
    return tmp_path / "data"


@pytest.fixture
def preload(library: Path, tmp_path: Path, data: Path) -> Preload:
    return Preload(library, tmp_path / "preload", data)


def start(preload: Preload, data: Path, code: str, *arguments: str) -> subprocess.Popen[str]:
    return subprocess.Popen(
        [sys.executable, "-c", code, *arguments],
        cwd=data,
        env=preload.environment,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )


def run(preload: Preload, data: Path, code: str, *arguments: str) -> str:
    process = start(preload, data, code, *arguments)
    said, _ = process.communicate()
    assert process.returncode in (0, -signal.SIGKILL), said
    return said


class AllLost(random.Random):
    """Draws the worst: nothing survives that was not synced."""

    def choice[T](self, seq: Sequence[T]) -> T:  # type: ignore[override]
        return seq[0]


# --------------------------------------------------------------------------------------------------------- power cuts


def test_without_a_sync_nothing_is_left(preload: Preload, data: Path) -> None:
    run(preload, data, "open('log', 'w').write('x' * 9)" + DIES)
    assert (data / "log").exists()
    assert lose_unsynced(preload, data, AllLost())["undone"] == 1
    assert list(data.iterdir()) == []


def test_a_process_that_was_killed_and_started_again_has_still_not_synced_what_it_wrote(
    preload: Preload, data: Path
) -> None:
    (data / "log").write_text("old ")
    run(preload, data, "open('log', 'a').write('new ')" + DIES)
    run(preload, data, "open('log', 'a').write('newer')" + DIES)
    assert (data / "log").read_text() == "old new newer"
    lose_unsynced(preload, data, AllLost())
    assert (data / "log").read_text() == "old "


OPENS_NOTHING_MORE = """
import os, resource
log = os.open('log', os.O_WRONLY)
resource.setrlimit(resource.RLIMIT_NOFILE, (log + 1, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
os.write(log, b'new')
try: os.open('log', os.O_RDONLY)
except OSError as error: print(error.strerror)
"""


def test_it_keeps_its_books_also_where_the_process_may_open_nothing_more(preload: Preload, data: Path) -> None:
    (data / "log").write_text("old")
    assert run(preload, data, OPENS_NOTHING_MORE) == "Too many open files\n"
    assert (data / "log").read_text() == "new"
    lose_unsynced(preload, data, AllLost())
    assert (data / "log").read_text() == "old"


def test_after_a_power_cut_the_journal_starts_afresh(preload: Preload, data: Path) -> None:
    run(preload, data, "open('log', 'w').write('lost')" + DIES)
    lose_unsynced(preload, data, AllLost())
    (data / "log").write_text("from elsewhere")
    assert lose_unsynced(preload, data, AllLost()) == {"changes": 0, "undone": 0, "tails": []}
    assert (data / "log").read_text() == "from elsewhere"


TAILS = """
import os
for number in range(40):
    log = os.open(str(number), os.O_RDWR | os.O_CREAT)
    os.write(log, b'a' * 5000)
    os.fdatasync(log)
    os.write(log, b'b' * 20000)
os.fsync(os.open('.', os.O_RDONLY))
"""


def test_the_unsynced_end_of_a_file_is_gone_or_cut_or_zeros_and_what_was_synced_stays(
    preload: Preload, data: Path
) -> None:
    run(preload, data, TAILS + DIES)
    tails = lose_unsynced(preload, data, random.Random(1))["tails"]
    assert len(tails) == 40
    assert {tail["become"] for tail in tails} == {"lost", "cut", "zeros", "zero_page"}
    for tail in tails:
        content = (data / tail["file"]).read_bytes()
        assert content[:5000] == b"a" * 5000
        assert set(content[5000:]) <= set(b"b\0")
        assert len(content) == (tail["at"] if tail["become"] in ("lost", "cut") else 25000)
        assert (0 in content) == (tail["become"] in ("zeros", "zero_page"))


PLAYS = """
import json, os, sys
files = {}
for verb, name, *rest in json.loads(sys.argv[1]):
    if verb == 'create': os.close(os.open(name, os.O_CREAT | os.O_TRUNC | os.O_WRONLY))
    elif verb == 'remove': os.unlink(name)
    elif verb == 'rename': os.rename(name, rest[0])
    elif verb == 'sync_folder': os.fsync(os.open('.', os.O_RDONLY))
    else:
        file = os.open(name, os.O_RDWR)
        if verb == 'write': os.pwrite(file, rest[1].encode(), rest[0])
        elif verb == 'cut': os.ftruncate(file, rest[0])
        elif verb == 'sync': os.fsync(file)
        os.close(file)
"""


@dataclass
class ModelFile:
    now: bytes = b""
    safe: bytes = b""


@dataclass
class ModelFolder:
    """A folder that remembers what was synced, in the plainest way."""

    now: dict[str, ModelFile] = field(default_factory=dict)
    safe: dict[str, ModelFile] = field(default_factory=dict)

    def play(self, verb: str, name: str, *rest: Any) -> None:
        if verb == "create":
            self.now.setdefault(name, ModelFile()).now = b""
        elif verb == "remove":
            del self.now[name]
        elif verb == "rename":
            self.now[rest[0]] = self.now.pop(name)
        elif verb == "sync_folder":
            self.safe = dict(self.now)
        elif verb == "write":
            at, text = rest
            before = self.now[name].now
            self.now[name].now = before[:at].ljust(at, b"\0") + text.encode() + before[at + len(text) :]
        elif verb == "cut":
            self.now[name].now = self.now[name].now[: rest[0]]
        else:
            self.now[name].safe = self.now[name].now


def drawn(rng: random.Random, folder: ModelFolder) -> list[Any]:
    name = rng.choice("abcd")
    if name not in folder.now:
        return ["create", name]
    size = len(folder.now[name].now)
    letters = "".join(rng.choices("klmnopqrs", k=rng.randint(1, 9)))
    often: list[list[Any]] = [["write", name, size, letters], ["write", name, rng.randint(0, size), letters]]
    seldom: list[list[Any]] = [["cut", name, rng.randint(0, size)], ["create", name], ["remove", name]]
    other = rng.choice("abcd".replace(name, ""))
    return rng.choice([*often * 3, *[["sync", name]] * 3, *seldom, ["rename", name, other], ["sync_folder", "."]])


@pytest.mark.sweep(quick=5)
@pytest.mark.parametrize("seed", range(25))
def test_after_the_worst_power_cut_everything_is_as_it_was_synced(preload: Preload, data: Path, seed: int) -> None:
    rng = random.Random(seed)
    folder = ModelFolder()
    orders = []
    for _ in range(rng.randint(1, 120)):
        orders.append(drawn(rng, folder))
        folder.play(*orders[-1])
    run(preload, data, PLAYS + DIES, json.dumps(orders))
    assert {path.name: path.read_bytes() for path in data.iterdir()} == {
        name: file.now for name, file in folder.now.items()
    }
    lose_unsynced(preload, data, AllLost())
    assert {path.name: path.read_bytes() for path in data.iterdir()} == {
        name: file.safe for name, file in folder.safe.items()
    }


PROMISES = """
import os, pathlib
log = os.open('log', os.O_WRONLY | os.O_APPEND | os.O_CREAT)
folder = os.open('.', os.O_RDONLY)
slot = os.open('slot', os.O_RDWR | os.O_CREAT)
os.fsync(folder)
for number in range(10**6):
    os.write(log, b'%07d ' % number)
    os.fdatasync(log)
    os.pwrite(slot, b'%07d ' % number, number % 2 * 8)
    os.fdatasync(slot)
    with open('new', 'w') as new:
        new.write(str(number))
        new.flush()
        os.fsync(new.fileno())
    os.rename('new', 'current')
    os.fsync(folder)
    print(number, flush=True)
"""


@pytest.mark.sweep(quick=2)
@pytest.mark.parametrize("seed", range(8))
def test_killed_at_any_moment_a_program_keeps_what_it_had_promised(preload: Preload, data: Path, seed: int) -> None:
    rng = random.Random(seed)
    with start(preload, data, PROMISES) as process:
        assert process.stdout is not None
        lines = [process.stdout.readline() for _ in range(rng.randint(1, 15))]
        for _ in range(rng.randint(0, 20_000)):  # somewhere within the next round
            pass
        process.kill()
        promised = int([*lines, *process.stdout.read().splitlines()][-1])
    lose_unsynced(preload, data, rng)
    assert (data / "log").read_bytes().startswith(b"".join(b"%07d " % number for number in range(promised + 1)))
    assert int((data / "current").read_text()) in (promised, promised + 1)
    slots = [int(text.strip(b"\0") or b"0") for text in (data / "slot").read_bytes().split()]
    assert max(slots) in (promised, promised + 1)


SYNC_TOGETHER = """
import os, threading
def write():
    os.write(log, b'x' * 100)
    os.fsync(log)
for number in range(300):
    log = os.open(str(number), os.O_WRONLY | os.O_APPEND | os.O_CREAT)
    threads = [threading.Thread(target=write) for _ in range(4)]
    for thread in threads: thread.start()
    for thread in threads: thread.join()
    os.close(log)
os.fsync(os.open('.', os.O_RDONLY))
"""


@pytest.mark.sweep(quick=0)
def test_what_one_of_several_syncs_at_a_time_has_made_safe_stays_safe(preload: Preload, data: Path) -> None:
    run(preload, data, SYNC_TOGETHER + DIES)
    assert lose_unsynced(preload, data, AllLost()) == {"changes": 0, "undone": 0, "tails": []}


REMOVE_TOGETHER = """
import os, threading
def remove():
    together.wait()
    try: os.unlink('log')
    except FileNotFoundError: pass
together = threading.Barrier(4)
for _ in range(300):
    os.close(os.open('log', os.O_CREAT | os.O_WRONLY))
    threads = [threading.Thread(target=remove) for _ in range(4)]
    for thread in threads: thread.start()
    for thread in threads: thread.join()
print('went on')
"""


@pytest.mark.sweep(quick=0)
def test_a_name_that_several_remove_at_a_time_is_gone_for_all_but_one(preload: Preload, data: Path) -> None:
    assert run(preload, data, REMOVE_TOGETHER) == "went on\n"


def test_folders_and_all_that_is_in_them_come_and_go_with_their_names(preload: Preload, data: Path) -> None:
    (data / "old").mkdir()
    (data / "old" / "log").write_text("kept")
    (data / "moved").mkdir()
    (data / "moved" / "log").write_text("moved")
    does = """
import os, shutil
shutil.rmtree('old')
os.makedirs('new/below')
open('new/below/log', 'w').write('x')
os.rename('moved', 'away')
open('moved', 'w').write('another')
"""
    run(preload, data, does + DIES)
    assert sorted(path.name for path in data.iterdir()) == ["away", "moved", "new"]
    lose_unsynced(preload, data, AllLost())
    assert {str(path.relative_to(data)): path.read_text() for path in data.rglob("*") if path.is_file()} == {
        "old/log": "kept",
        "moved/log": "moved",
    }


# ------------------------------------------------------------------------------------------------- what it can be told


def test_left_in_peace_it_does_nothing(preload: Preload, data: Path) -> None:
    run(preload, data, "import os, time; os.fsync(os.open('log', os.O_CREAT | os.O_RDWR)); time.time()")
    assert [preload.count(name) for name in ("syncs_delayed", "syncs_failed", "times_full", "clock_readings")] == [
        0,
        0,
        0,
        0,
    ]


SYNCS = """
import os
log = os.open('log', os.O_CREAT | os.O_RDWR)
for call in os.fsync, os.fdatasync, os.fsync:
    try: call(log); print('synced')
    except OSError as error: print(error.strerror)
"""


def test_syncs_fail_as_often_as_it_is_told(preload: Preload, data: Path) -> None:
    preload.order(sync_errors=2)
    assert run(preload, data, SYNCS).splitlines() == ["Input/output error", "Input/output error", "synced"]
    assert preload.count("syncs_failed") == 2


TRANSFERS = """
import os
log = os.open('log', os.O_CREAT | os.O_RDWR)
for call in (os.write, log, b'abc'), (os.write, log, b'def'), (os.pread, log, 9, 0), (os.pread, log, 9, 0):
    try: print(call[0](*call[1:]))
    except OSError as error: print(error.strerror)
"""


def test_reads_and_writes_fail_as_often_as_it_is_told(preload: Preload, data: Path) -> None:
    preload.order(write_errors=1, read_errors=1)
    failed = "Input/output error"
    assert run(preload, data, TRANSFERS).splitlines() == [failed, "3", failed, "b'def'"]
    assert (preload.count("writes_failed"), preload.count("reads_failed")) == (1, 1)


def test_a_slow_sync_waits_until_that_order_is_taken_back(preload: Preload, data: Path) -> None:
    preload.order(sync_delay_ns=10**15)
    process = start(preload, data, SYNCS)
    while not preload.count("syncs_delayed"):
        assert process.poll() is None
    preload.leave("sync_delay_ns")
    assert process.communicate()[0].splitlines() == ["synced"] * 3
    assert preload.count("syncs_delayed") == 1


def test_a_sync_on_a_capped_disk_waits_for_its_bytes_until_the_cap_is_lifted(preload: Preload, data: Path) -> None:
    preload.order(disk_bytes_per_second=100)
    script = "import os; log = os.open('log', os.O_CREAT | os.O_RDWR); os.write(log, bytes({})); os.fsync(log)"
    run(preload, data, script.format(1))
    process = start(preload, data, script.format(10**6))
    while preload.count("syncs_throttled") < 2:
        assert process.poll() is None
    assert max(one.durable_bytes for one in preload.safe().values()) == 1
    preload.leave("disk_bytes_per_second")
    process.communicate()
    assert max(one.durable_bytes for one in preload.safe().values()) == 10**6


FILLS = """
import os, shutil
log = os.open('log', os.O_CREAT | os.O_RDWR)
for _ in range(3):
    try: print(os.write(log, b'x' * 1000))
    except OSError as error: print(error.strerror)
print(os.pwrite(log, b'y' * 1000, 500))
print(shutil.disk_usage('.').free)
"""


def test_a_full_disk_takes_no_more_but_changes_what_is_there(preload: Preload, data: Path) -> None:
    preload.order(room_bytes=2500)
    said = run(preload, data, FILLS).splitlines()
    assert said == ["1000", "1000", "No space left on device", "1000", "0"]
    assert preload.count("times_full") == 2
    preload.leave("room_bytes")
    said = run(preload, data, FILLS).splitlines()
    assert said[:4] == ["1000"] * 4
    assert int(said[4]) > 0


def test_a_disk_is_full_when_nodes_of_a_run_take_no_more_records(preload: Preload, data: Path) -> None:
    enough = SETTINGS["disk_free_bytes_min"]
    assert isinstance(enough, int)
    looks = "import shutil; shutil.disk_usage('.')"
    preload.order(room_bytes=enough)
    run(preload, data, looks)
    assert preload.count("times_full") == 0
    preload.order(room_bytes=enough - 1)
    run(preload, data, looks)
    assert preload.count("times_full") == 1


CLOCKS = """
import threading, time, timeit
print(time.time(), time.clock_gettime(time.CLOCK_REALTIME), time.monotonic())
print(threading.Event().wait(0.01), min(timeit.repeat(lambda: threading.Event().wait(0.01), number=1, repeat=4)))
"""


def test_the_wall_clock_leaps_and_nothing_else(preload: Preload, data: Path) -> None:
    true = json.loads(f"[{','.join(run(preload, data, CLOCKS).splitlines()[0].split())}]")
    preload.order(clock_ahead_ns=-86_400 * 10**9)
    said = run(preload, data, CLOCKS).splitlines()
    wall, same, monotonic = map(float, said[0].split())
    assert wall - true[0] == pytest.approx(-86_400, abs=3600)
    assert same - true[1] == pytest.approx(-86_400, abs=3600)
    assert true[2] < monotonic
    assert said[1].startswith("False 0.0")
    assert preload.count("clock_readings") >= 2


def test_the_wall_clock_runs_at_another_rate(preload: Preload, data: Path) -> None:
    preload.order(clock_drift_ppb=10**9 * 1000, clock_drift_since_ns=0)
    wall, _, monotonic = map(float, run(preload, data, CLOCKS).splitlines()[0].split())
    preload.leave("clock_drift_ppb")
    true = float(run(preload, data, CLOCKS).split()[0])
    assert wall - true == pytest.approx(1000 * monotonic, rel=0.1)


# ----------------------------------------------------------------------------------------------------------- compiling


def test_without_a_compiler_it_says_what_to_install(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(CompilerMissing, match="there is no C compiler: cc is not found") as refused:
        compile_library(tmp_path)
    assert "apt install gcc" in refused.value.hint


def test_source_that_cannot_be_compiled_is_told_with_the_first_line_of_the_compiler(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    source = tmp_path / "x.c"
    source.write_text('#include "nowhere.h"\n')
    monkeypatch.setattr(preloading, "SOURCE", source)
    with pytest.raises(CompilerMissing, match=r"nowhere\.h"):
        compile_library(tmp_path)
