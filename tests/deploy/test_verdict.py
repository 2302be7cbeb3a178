"""What makes `make deploy-check` fail."""

from tests.deploy.verdict import Outcome, judge, listed_skips

LINTED = Outcome(["helm/*"], "passed", "linted")
SKIPPED = Outcome(["helm/a"], "skipped", "no etcd")


def test_a_file_is_checked_by_the_checks_that_name_it() -> None:
    assert judge("helm/b", [LINTED, SKIPPED], []) == ("CHECKED", "linted", True)


def test_a_file_without_a_check_fails_even_where_it_may_be_skipped() -> None:
    assert judge("new", [LINTED], ["new"]) == ("FAILED", "no check has run for it: add one to tests/deploy", False)


def test_a_skip_fails_unless_the_readme_lists_it_under_its_heading() -> None:
    may_skip = listed_skips("| `before` | |\n### Skipped\n| `helm/a` | why |\n## Next\n| `after` | |\n")
    assert may_skip == ["helm/a"]
    assert judge("helm/a", [LINTED, SKIPPED], may_skip) == ("SKIPPED", "no etcd (only: linted)", True)
    unlisted = "SKIPPED", "no etcd (tests/deploy/README.md does not list this skip)", False
    assert judge("helm/a", [LINTED, SKIPPED], []) == unlisted


def test_nothing_hides_a_failure() -> None:
    assert judge("helm/a", [LINTED, SKIPPED, Outcome(["*"], "failed", "run")], ["helm/a"]) == ("FAILED", "run", False)
