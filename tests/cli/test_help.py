"""Examples in --help, and shell completion."""

import shlex
import subprocess
import sys

import pytest

from quorumlog.cli.examples import EXAMPLES
from quorumlog.cli.main import main
from quorumlog.cli.program import full_parser

pytestmark = pytest.mark.processes


@pytest.mark.slow
def test_every_example_parses_and_is_in_the_help_of_its_command(capsys):
    parser = full_parser()
    for example in EXAMPLES:
        words = shlex.split(example.partition("quorumlog ")[2].partition(" > ")[0].partition(" -- ")[0])
        assert callable(parser.parse_args(words).run)
        with pytest.raises(SystemExit):
            parser.parse_args([*words, "--help"])
        assert example in capsys.readouterr().out


@pytest.mark.parametrize(("typed", "offered"), [("topic cr", "create"), ("dev --nod", "--nodes")])
def test_bash_completes_commands_and_options(capsys, typed, offered):
    assert main(["completion", "bash"]) == 0
    script = capsys.readouterr().out
    script += f'\nCOMP_WORDS=(quorumlog {typed}); COMP_CWORD=2; _shtab_quorumlog; echo "${{COMPREPLY[@]}}"'
    assert subprocess.check_output(["bash"], input=script, text=True).split() == [offered]


@pytest.mark.parametrize("flag", ["--help", "--version"])
def test_the_overview_and_the_version_load_neither_the_client_nor_a_command(flag):
    command = [sys.executable, "-X", "importtime", "-m", "quorumlog", flag]
    done = subprocess.run(command, capture_output=True, text=True, check=True)
    loaded = {line.rpartition("|")[2].strip() for line in done.stderr.splitlines()}
    assert "quorumlog" in done.stdout
    assert "quorumlog.cli.program" in loaded
    assert not loaded & {"asyncio", "grpc", "google.protobuf", "quorumlog.cli.commands"}
