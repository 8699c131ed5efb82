"""`make test-previous` notices a break that today's tests were adapted to."""

import re
import subprocess

import pytest

from tests.compatibility.previous.public import Source
from tests.compatibility.previous.tree import TODAYS, Release, read_release, run
from tests.support.paths import ROOT

OLD_TESTS = """
import subprocess, sys, pytest, zoray
from zoray._core.gone import secret

def test_private(): assert secret
def test_here(): assert zoray.ANSWER == 1

@pytest.mark.slow
def test_child(tmp_path):
    subprocess.run([sys.executable, "-c", "import zoray; assert zoray.ANSWER == 1"], cwd=tmp_path, check=True)
"""
HERE = "tests/test_a.py::test_here"
CHILD = "tests/test_a.py::test_child"


@pytest.fixture
def checkout(tmp_path, monkeypatch):
    """A repository whose HEAD is a release."""
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    for folder in (*TODAYS, "tests"):
        (tmp_path / folder).mkdir()
    (tmp_path / "pyproject.toml").write_text("[tool.pytest.ini_options]\nmarkers = ['slow']")
    (tmp_path / "zoray/__init__.py").write_text("ANSWER = 1")
    (tmp_path / "tests/test_a.py").write_text(OLD_TESTS)
    for command in ("init", "add .", "-c user.name=a -c user.email=a@example.com commit --no-gpg-sign -m release"):
        subprocess.run(["git", *command.split()], cwd=tmp_path, check=True, capture_output=True)
    return tmp_path


@pytest.mark.slow
@pytest.mark.parametrize(
    ("answer", "lists", "arguments", "status", "outcome"),
    [
        (1, {}, [], 0, "1 passed, 1 deselected"),
        (1, {}, ["--unchanged"], 0, "2 passed"),
        (2, {}, [], 1, "2 failed"),
        (2, {"corrected": {HERE: "why"}, "wording": {CHILD: "why"}}, [], 0, "2 xfailed"),
        (1, {"corrected": {CHILD: "why"}}, [], 1, "1 failed, 1 passed"),
        (2, {"renamed": {"== 1": "== 2"}}, [HERE], 0, "1 passed"),
    ],
)
def test_old_tests_meet_todays_code(checkout, capfd, answer, lists, arguments, status, outcome):
    (checkout / "zoray/__init__.py").write_text(f"ANSWER = {answer}")
    (checkout / "tests/test_a.py").write_text(OLD_TESTS.replace("== 1", f"== {answer}"))
    assert run(checkout, Release(commit="HEAD", **lists), arguments) == status
    assert f"= {outcome} in " in capfd.readouterr().out


@pytest.mark.parametrize(
    ("text", "named"),
    [
        ("commit = 'abcdef12'", "--unshallow"),
        ("commit = 'HEAD'\nwording.'tests/test_a.py::test_private' = 'why'", "test_private"),
        (f"commit = 'HEAD'\nwording.'{HERE}' = ''", "test_here"),
        (f"commit = 'HEAD'\nremoved.'{HERE}' = 'why'", "removed"),
        ("commit = 'HEAD'\nrenamed.absent = 'other'", "absent"),
    ],
)
def test_a_missing_commit_or_a_wrong_entry_is_refused(checkout, text, named):
    (checkout / "release.toml").write_text(text)
    with pytest.raises(SystemExit, match=named):
        run(checkout, read_release(checkout / "release.toml"), [])


@pytest.mark.parametrize(
    ("code", "is_public"),
    [
        ("def test(): offered()._replace()", True),
        ("class Own:\n def get(self): self._cache\ndef test(): Own()", True),
        ("def test(): offered()._cache", False),
        ("def test(): patch('launch._internal.a.b')", False),
        ("def test(): import actors._internal.a", False),
        ("def helper(): secret()\ndef test(): offered()", True),
        ("VALUE = secret()\ndef fixture(): VALUE\ndef test(fixture): pass", False),
        ("def fixture(): secret()\npytestmark = mark.usefixtures('fixture')\ndef test(): pass", False),
        ("@fixture(autouse=True)\ndef always(): secret()\ndef test(): pass", False),
        ("def reward(): secret()\ndef test(): offered(f'{__name__}:reward')", False),
    ],
)
def test_a_public_test_needs_no_private_name(code, is_public):
    text = Source(f"from zoray._core.a import offered, secret\n{code}").public_part({"offered"})
    assert ("test" in Source(text).tests()) == is_public and "secret" not in text


def test_a_test_changes_with_its_cases_and_not_with_its_neighbors():
    code = "CASES = [1]\ndef test_a(): CASES\ndef test_b(): pass"
    old, new = (Source(text).tests() for text in (code, code.replace("[1]", "[]")))
    assert old["test_a"] != new["test_a"] and old["test_b"] == new["test_b"]


@pytest.mark.parametrize("prefix", ["@", "pytestmark = "])
@pytest.mark.parametrize(("marker", "is_same"), [("slow", True), ("release", True), ("skip", False), ("gpu", False)])
def test_a_test_that_only_moves_to_another_suite_is_unchanged(prefix, marker, is_same):
    code = "def test(): pass"
    assert (Source(f"{prefix}pytest.mark.{marker}\n{code}").tests() == Source(code).tests()) == is_same


def test_the_previous_release_is_the_last_that_the_changelog_gives_a_commit():
    commit = re.search(r"^Commit (\w+)", (ROOT / "CHANGELOG.md").read_text("utf-8"), re.M)[1]
    assert read_release().commit.startswith(commit)
