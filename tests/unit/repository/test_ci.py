"""`.ci/run` names what failed or did not run, and passes only if all of it is an allowed skip."""

import os
import re
import shutil
import subprocess
import sys
import tomllib

import pytest
import yaml

from tests.support.paths import ROOT

PARTS = ("install", "test", "gpu", "test-slow", "lint")
PYTEST = f"{sys.executable} -m pytest --junitxml=$(REPORTS)/$@.xml test_sample.py"
SAMPLED = """
import pytest

@pytest.mark.matrix
@pytest.mark.parametrize("column", ["x", "y"])
@pytest.mark.parametrize("row", ["a", "b", "c"])
def test_matrix(row, column): pass

@pytest.mark.every(3, start=1)
@pytest.mark.parametrize("number", range(5))
def test_list(number): pass
"""


def run_ci(folder, recipes=None, sample="", heading="What did not run", parts=()):
    """Run the real script on a Makefile with these recipes. Return its exit status, and its output after a heading."""
    shutil.copytree(ROOT / ".ci", folder / ".ci")
    recipes = dict.fromkeys(PARTS, "touch $@.done") | (recipes or {})
    (folder / "Makefile").write_text("".join(f"{target}:\n\t@{recipe}\n" for target, recipe in recipes.items()))
    (folder / "test_sample.py").write_text(f"import pytest\ndef test_good(): pass\n{sample}\n")
    environment = {"PATH": os.environ["PATH"], "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    done = subprocess.run(["bash", folder / ".ci" / "run", *parts], env=environment, capture_output=True, text=True)
    return done.returncode, done.stdout.partition(heading)[2]


@pytest.mark.slow
@pytest.mark.parametrize(("reason", "expected"), [("needs two GPUs", 0), ("Prometheus is missing", 1)])
def test_a_skip_is_named_and_passes_only_if_it_is_listed(reason, expected, tmp_path):
    status, ending = run_ci(tmp_path, {"test": PYTEST}, f"def test_other(): pytest.skip({reason!r})")
    assert status == expected
    assert reason in ending and "test_other" in ending
    assert "1 passed, 1 skipped" in ending.splitlines()[-2]


def test_the_junit_files_stay_and_the_parts_and_the_slowest_tests_are_listed_with_their_times(tmp_path):
    cases = "".join(f'<testcase classname="c" name="t{seconds}" time="{seconds}"/>' for seconds in range(40))
    (tmp_path / "made.xml").write_text(f"<testsuite>{cases}</testsuite>")
    status, ending = run_ci(tmp_path, {"test": "cp made.xml $(REPORTS)/test.xml"}, heading="slowest")
    assert status == 0 and (tmp_path / "build" / "reports" / "test.xml").is_file()
    assert re.findall(r"([\d.]+) +c::t(\d+)", ending) == [(f"{n}.0", str(n)) for n in range(39, 9, -1)]
    assert set(re.findall(r"\d+:\d\d +make (\S+)", ending)) == set(PARTS)


@pytest.mark.slow
def test_a_skipped_module_fails(tmp_path):
    status, ending = run_ci(tmp_path, {"test": f"{PYTEST} || true"}, "pytest.importorskip('absent_library')")
    assert status == 1 and "absent_library" in ending


@pytest.mark.slow
def test_failed_tests_and_linters_are_named(tmp_path):
    recipes = {"test": PYTEST, "lint": "$(MAKE) lint-mypy", "lint-mypy": "false"}
    status, ending = run_ci(tmp_path, recipes, "def test_bad(): assert False")
    assert status == 1 and "test_bad" in ending and "lint-mypy" in ending


@pytest.mark.slow
def test_an_expected_failure_is_named_and_passes(tmp_path):
    sample = "@pytest.mark.xfail(reason='not fixed')\ndef test_known(): assert False"
    status, ending = run_ci(tmp_path, {"test": PYTEST}, sample)
    assert status == 0 and "test_known: not fixed" in ending


@pytest.mark.slow
def test_ci_has_each_value_of_a_matrix_and_a_release_has_all_other_cases(tmp_path):
    (tmp_path / "test_sample.py").write_text(SAMPLED)

    def cases(markers):
        command = [sys.executable, "-m", "pytest", "-p", "tests.support.sampling", "--co", "-q", "-m", markers]
        environment = {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
        listed = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=True)
        return set(re.findall(r"::test_\w+\[(.*)\]", listed.stdout))

    assert cases("not release") == {"a-x", "b-y", "c-x", "1", "4"}
    assert cases("release") == {"a-y", "b-x", "c-y", "0", "2", "3"}


@pytest.mark.slow
def test_the_jobs_of_the_workflow_run_each_part_and_a_misspelled_one_is_refused(tmp_path):
    jobs = yaml.safe_load((ROOT / ".github/workflows/test.yml").read_text("utf-8"))["jobs"]
    for number, parts in enumerate({"lint", *(job["parts"] for job in jobs["test"]["strategy"]["matrix"]["include"])}):
        assert run_ci(tmp_path / str(number), parts=parts.split())[0] == 0
    done = sorted(path.stem for path in tmp_path.glob("*/*.done") if path.stem != "install")
    assert done == sorted(PARTS[1:])
    assert run_ci(tmp_path / "misspelled", parts=["tests"])[0] == 2
    (release,) = re.findall(r"--keep-going (release-marked .*)", (ROOT / "Makefile").read_text("utf-8"))
    assert set(release.split()) <= {job["target"] for job in jobs["release"]["strategy"]["matrix"]["include"]}


def test_the_linters_have_ended_before_any_test_begins(tmp_path):
    recipes = dict.fromkeys(("test", "gpu", "test-slow"), "test -e lint.done")
    assert run_ci(tmp_path, recipes)[0] == 0


@pytest.mark.every(3)
@pytest.mark.slow
@pytest.mark.parametrize("part", PARTS)
def test_a_failed_part_is_named_and_the_others_run(part, tmp_path):
    status, ending = run_ci(tmp_path, {part: "false"})
    assert status == 1 and f"make {part} " in ending
    assert {path.stem for path in tmp_path.glob("*.done")} == set(PARTS) - {part}


def test_every_allowed_skip_exists_and_has_a_reason():
    files = [path for path in (ROOT / "tests").rglob("*") if path.suffix in (".py", ".sh")]
    source = "".join(path.read_text("utf-8") for path in files if not path.samefile(__file__))
    for skip in tomllib.loads((ROOT / ".ci" / "skips.toml").read_text("utf-8"))["skip"]:
        assert skip["reason"]
        assert [message for message in skip["messages"] if message not in source] == []
