"""Plans that `cluster reassign --file` reads: what other commands print, and what people write."""

import json
from pathlib import Path
from unittest.mock import MagicMock

import pytest

from quorumlog import TopicPartition
from quorumlog.cli.commands import members
from quorumlog.cli.errors import UsageError
from quorumlog.cli.main import main
from quorumlog.cli.plans import read_plan


def written(folder: Path, plan: object) -> Path:
    path = folder / "plan.json"
    path.write_text(plan if isinstance(plan, str) else json.dumps(plan))
    return path


@pytest.mark.parametrize(
    "plan",
    [
        [{"topic": "orders", "partition": 3, "replicas": [2, 1]}],
        {"changes": [{"topic": "orders", "partition": 3, "before": [1], "after": [2, 1]}], "dry_run": True},
        {"version": 1, "partitions": [{"topic": "orders", "partition": 3, "replicas": [2, 1], "log_dirs": ["any"]}]},
    ],
    ids=["a list", "a plan that was printed", "as Kafka writes it"],
)
def test_partitions_and_their_nodes_are_read(tmp_path: Path, plan: object) -> None:
    assert read_plan(written(tmp_path, plan)) == {TopicPartition("orders", 3): (2, 1)}


@pytest.mark.parametrize(
    ("plan", "said"),
    [
        ("{", "is not JSON"),
        ({}, "is not a plan"),
        (7, "is not a plan"),
        ([7], "is not a plan: 7"),
        ([{"topic": "orders", "partition": 0}], "is not a plan"),
        ([{"topic": "orders", "partition": True, "replicas": [1]}], "is not a plan"),
        ([{"topic": "orders", "partition": 0, "replicas": [-1]}], "is not a plan"),
        ([{"topic": "orders", "partition": 0, "replicas": [1 << 32]}], "is not a plan"),
        ([{"topic": "orders", "partition": 0, "replicas": [1]}] * 2, "orders[0] twice"),
    ],
)
def test_what_is_no_plan_is_named(tmp_path: Path, plan: object, said: str) -> None:
    path = written(tmp_path, plan)
    with pytest.raises(UsageError) as refused:
        read_plan(path)
    assert said in refused.value.message
    assert str(path) in refused.value.message
    assert refused.value.hint


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_plan_saved_on_windows_is_read(tmp_path, encoding):
    (tmp_path / "plan").write_text('[{"topic": "t", "partition": 0, "replicas": [1]}]\r\n', encoding)
    assert read_plan(tmp_path / "plan") == {("t", 0): (1,)}


def test_the_plan_for_a_cluster_that_is_even_is_taken_and_moves_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    client = MagicMock()
    monkeypatch.setattr(members, "open_client", lambda arguments: client)
    cluster = client.__enter__().cluster
    cluster.balance.return_value = ()
    assert main(["cluster", "reassign", "--balance", "--dry-run", "--output", "json"]) == 0
    path = written(tmp_path, capsys.readouterr().out)
    assert main(["cluster", "reassign", "--file", str(path)]) == 0
    assert capsys.readouterr().out == "nothing to move\n"
    cluster.reassign.assert_not_called()
