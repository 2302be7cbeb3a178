"""Runs the marked code blocks of a page. docs/contributors/testing.md has the convention."""

import os
import re
import signal
import subprocess
import sys
import textwrap
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from dev.docs.markdown import FENCE
from tests.harness.forking import shell_function

END_OF_BLOCK = "--- end of block ---"


@dataclass
class Example:
    language: str
    line: int
    code: str
    output: list[str] = field(default_factory=list)


def examples_in(text):
    found = []
    for fence in FENCE.finditer(text):
        code = textwrap.dedent(fence["code"])
        match fence["info"].split():
            case ["python" | "sh" as language, "test"]:
                found.append(Example(language, text.count("\n", 0, fence.start("code")), code))
            case ["text", "output"]:
                found[-1].output += code.splitlines()
            case [_, _, *_]:
                raise ValueError(f"unknown code block marker: {fence['info']}")
    return found


def with_addresses(code, addresses):
    def replace(found):
        assert int(found[1]) in addresses, f"the test cluster has nothing for {found[0]}: see DEV_PORTS"
        return addresses[int(found[1])]

    code = code.replace('ConnectionParameters("localhost")', 'URLParameters("amqp://localhost:5672")')  # pika's default
    code = re.sub(r"(?<=mosquitto_.ub -p )(\d+)", lambda found: replace(found).rpartition(":")[2], code)
    return re.sub(r"(?:localhost|127\.0\.0\.1):(\d+)", replace, code)


def program(page, addresses, shell_prefix):
    """One program for the whole page, whose tracebacks have the page's line numbers."""
    yield "from subprocess import check_call as _shell"
    for example in examples_in(page.read_text()):
        code = "\n" * example.line + with_addresses(example.code, addresses)
        if example.language == "python":
            yield f"exec(compile({code!r}, {str(page)!r}, 'exec'))"
        else:
            yield f"_shell(['bash', '-e', '-o', 'pipefail', '-c', {shell_prefix + code!r}], close_fds=False)"
        yield f"print({END_OF_BLOCK!r})"


def run_page(page, addresses, folder, *, forked=True):
    """Unless `forked`, shell blocks run the `quorumlog` program that is installed beside `sys.executable`."""
    shell_prefix, *inherited = shell_function() if forked else [""]
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("QUORUMLOG_", "OTEL_"))}
    environment["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    environment["QUORUMLOG_BOOTSTRAP"] = addresses[7070]
    command = [sys.executable, "-u", "-c", "\n".join(program(page, addresses, shell_prefix))]
    with subprocess.Popen(
        command,
        cwd=folder,
        env=environment,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        pass_fds=inherited,
        process_group=0,
    ) as process:
        try:
            printed = process.communicate()[0].decode()
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
    assert process.returncode == 0, f"an example failed after printing:\n{printed}"
    for example, output in zip(examples_in(page.read_text()), printed.split(END_OF_BLOCK)[:-1], strict=True):
        assert set(example.output) <= set(output.splitlines()), f"{page}:{example.line} printed:\n{output}"
