"""The table of every feature: choosing rows, and one small run on real nodes."""

import pytest

from dev.bench.features.__main__ import main
from dev.bench.features.row import BASES
from dev.bench.features.rows import GROUPS, ROWS

pytestmark = pytest.mark.slow


def test_rows_are_chosen_by_name_section_or_pattern(capsys):
    assert len(ROWS) == sum(map(len, GROUPS))
    assert {row.base for row in ROWS.values()} == set(BASES)
    assert main(["--list", "celery", "cli.work", "amqp.*100kB"]) == 0
    assert capsys.readouterr().out.split() == [
        *("cli.work", "amqp.publish-100kB", "amqp.consume-100kB"),
        *("celery.get", "celery.group", "celery.chord"),
    ]
    with pytest.raises(SystemExit):
        main(["cli.wrok"])
    assert "cli.wrok" in capsys.readouterr().err


@pytest.mark.sweep(quick=0)
def test_a_row_is_measured_at_two_sizes_against_its_base(tmp_path, capsys):
    assert main(["send.zstd", "--scale", "0.02", "--data", str(tmp_path)]) == 0
    lines = [line.strip("| ").split(" | ") for line in capsys.readouterr().out.splitlines()]
    (cells,) = (cells for cells in lines if cells[0] == "send.zstd")
    assert cells[1:3] == ["send", "80"]
    assert all(float(cell.replace(",", "")) > 0 for cell in cells[3:6])
