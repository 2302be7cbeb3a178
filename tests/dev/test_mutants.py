"""Every mutant can be put into the tree as it is today, and every class has one."""

import random
import shutil
from pathlib import Path

import pytest

from dev.mutants.catalogue import CLUSTERS, GENERAL, OTHERS, SIMULATED, Mutant, all_mutants
from dev.mutants.convicting import CHARGES
from dev.mutants.detecting import ROOT
from dev.mutants.patch import DoesNotApply, apply, hunks_of
from quorumlog.chaos.run import schedule

MUTANTS = all_mutants()


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda one: one.name)
def test_a_mutant_applies_and_is_still_python(mutant: Mutant, tmp_path: Path) -> None:
    for hunk in hunks_of(mutant.text):
        copy = tmp_path / hunk.path
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / hunk.path, copy)
    for changed in apply(mutant.text, tmp_path):
        compile(changed.read_text(), str(changed), "exec")
        assert changed.relative_to(tmp_path).parts[0] not in {"chaos", "tests"}, "shipped code is broken"


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda one: one.name)
def test_a_mutant_names_its_class_and_detectors_that_exist(mutant: Mutant) -> None:
    assert mutant.name.startswith(f"{mutant.bug_class}_")
    assert mutant.breaks
    first, *others = mutant.detectors
    kind, _, seed = first.partition(":")
    if kind in GENERAL:
        assert seed.isdecimal(), "the first detector is one seed or one test"
    else:
        file, _, test = first.partition("::")
        assert f"def {test.partition('[')[0]}(" in (ROOT / file).read_text(), "the first detector names no test"
    for detector in others:
        assert detector in GENERAL or (ROOT / detector).exists()
    if mutant.bug_class in SIMULATED:
        assert kind in CLUSTERS, "it is not enough that a test, or a harness of one part, kills it"


def test_every_class_has_a_mutant() -> None:
    assert {*SIMULATED, *OTHERS} - {mutant.bug_class for mutant in MUTANTS} == set()


PATCH = "--- a/one.py\n+++ b/one.py\n@@ -1,2 +1,2 @@\n a\n-b\n+c\n"


def test_a_patch_applies_wherever_its_lines_have_moved(tmp_path: Path) -> None:
    (tmp_path / "one.py").write_text("x\nx\nab\na\nb\nx\n")
    assert apply(PATCH, tmp_path) == [tmp_path / "one.py"]
    assert (tmp_path / "one.py").read_text() == "x\nx\nab\na\nc\nx\n"


@pytest.mark.parametrize("content", ["a\nx\n", "a\nb\na\nb\n"], ids=["nowhere", "twice"])
def test_a_patch_that_has_no_one_place_does_not_apply(content: str, tmp_path: Path) -> None:
    (tmp_path / "one.py").write_text(content)
    with pytest.raises(DoesNotApply):
        apply(PATCH, tmp_path)
    assert (tmp_path / "one.py").read_text() == content


@pytest.mark.parametrize("bug_class", CHARGES)
def test_what_is_to_convict_a_mutant_is_a_schedule(bug_class: str, tmp_path: Path) -> None:
    charge = CHARGES[bug_class]
    plan = list(charge.story(random.Random(1)))
    schedule.save(plan, tmp_path / "plan.json")
    assert schedule.load(tmp_path / "plan.json", charge.nodes) == plan
