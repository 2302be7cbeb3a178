"""A command that cannot do what was written says so."""

import json

import pytest

import quorumlog
from quorumlog.cli.main import main
from quorumlog.common.paths import is_remote
from quorumlog.util.ignored import log_ignored


@pytest.fixture
def run(fake, tmp_path, monkeypatch, capsys):
    def run(command):
        try:
            code = main(command.split())
        except SystemExit as ended:
            code = ended.code
        return code, *capsys.readouterr()

    fake.create("t", 1)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("QUORUMLOG_BOOTSTRAP", fake.bootstrap)
    return run


def test_a_url_is_not_taken_for_a_local_path(run, tmp_path):
    for command in ("backup create", "backup restore", "backup verify", "consume t --parquet", "produce t", "cert"):
        code, _, errors = run(f"{command} ftp://key:secret@bucket/x")
        assert (code, "URL" in errors, "secret" in errors) == (2, True, False)
    assert list(tmp_path.iterdir()) == []
    assert all(map(is_remote, ["S3://a", "gs:/a", "file:///a", "nas:/a", "me@nas:a"]))
    assert not any(map(is_remote, ["./s3:/a", "C:/a", "prod-12:30/a", "prod@2027-01-01T12:30", "/a/b:/c"]))


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("1001,2027-01-03\n1002,2027-01-04\n", 1),
        ("\ufeff03.01.2027;12,50\r\n04.01.2027;7,25\r\n", 1),
        ("a@example.org\tAnn\nb@example.org\tBo\n", 1),
        ("Ann,12.50\nBo,7.25\n", 0),
        ("Ann,Oslo\nBo,Rome\n", 0),
        ("Ann,Oslo\n", 0),
    ],
)
def test_csv_without_a_header_is_reported_and_can_be_sent_whole(run, fake, tmp_path, text, expected):
    (tmp_path / "a.csv").write_text(text)
    code, _, errors = run("produce t a.csv")
    assert (code, "columns" in errors) == (expected, True)
    fake.create("whole", 1)
    assert run("produce whole a.csv --columns x,y")[0] == 0
    rows = run("consume whole --until end")[1].splitlines()
    assert [list(json.loads(row)) for row in rows] == [["x", "y"]] * text.count("\n")


@pytest.mark.parametrize(
    ("header", "warns"),
    [("id,2nd", False), *((one, True) for one in ("land,2026", "0,1", "2026,Jan", "2025,2020", "2026-01,2026-02"))],
)
def test_a_header_may_have_numbers(run, tmp_path, header, warns):
    (tmp_path / "a.csv").write_text(f"{header}\n5,7\n")
    code, _, errors = run("produce t a.csv")
    assert (code, "columns" in errors) == (0, warns)


@pytest.mark.parametrize(
    ("options", "warnings"), [("--output json --format %k", 1), ("-n 1 -n 2", 1), ("-n 1 -n 1", 0)]
)
def test_an_option_without_effect_gets_a_warning(run, options, warnings):
    code, _, errors = run(f"consume t --until end {options}")
    assert (code, errors.count("ignored")) == (0, warnings)


def test_the_client_logs_an_ignored_argument_once(fake, caplog):
    log_ignored.cache_clear()
    fake.create("t", 1)
    with quorumlog.connect(fake.bootstrap) as client:
        for _ in range(2):
            client.consumer("t", on_assign=print)
    assert caplog.text.count("on_assign") == 1
