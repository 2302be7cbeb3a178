"""What a node takes for `memory_bytes` where that is not set."""

from pathlib import Path

import pytest

from quorumlog.node.config.memory_limit import memory_bytes_here

GIB = 1 << 30


@pytest.mark.parametrize(
    ("groups", "files", "found"),
    [
        ("0::/", {"memory.max": 12 * GIB}, 12 * GIB),
        ("0::/a.slice/b", {"a.slice/b/memory.max": "max", "a.slice/memory.max": GIB}, GIB),
        ("5:cpu:/x\n4:memory:/docker/a:b\n0::/", {"memory/memory.limit_in_bytes": GIB}, GIB),
        ("4:memory:/", {"memory/memory.limit_in_bytes": (1 << 63) - 4096}, 8 * GIB),
        ("0::/", {"memory.max": GIB // 8}, GIB // 2),
    ],
    ids=["container", "slice above the unit", "container of v1", "no limit in v1", "less than a node needs"],
)
def test_the_lowest_limit_of_its_control_groups_counts(
    tmp_path: Path, groups: str, files: dict[str, object], found: int
) -> None:
    for name, text in {"proc/self/cgroup": groups, **{f"sys/fs/cgroup/{one}": files[one] for one in files}}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    assert memory_bytes_here(16 * GIB, tmp_path) == found


def test_without_control_groups_it_is_half_of_a_large_machine_and_all_of_a_small_one(tmp_path: Path) -> None:
    assert [memory_bytes_here(size * GIB, tmp_path) / GIB for size in (1, 2, 3, 64)] == [1, 2, 2, 32]
