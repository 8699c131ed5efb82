"""An upgrade of Zoray is no edit of the user's function: a resumed run keeps its evaluations, and so its best step."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from actors._internal.worker.redaction import Redaction
from tests.support.journal import EVALUATION, journal_of, record
from zoray._core.data.base import Task
from zoray._core.evaluation import comparable_rows
from zoray._core.schema.tasks.reward import RewardTask
from zoray._core.user_code.functions import SOURCE, import_function

pytestmark = pytest.mark.usefixtures("without_earlier_copies")

RELEASED = {
    "mine:overlap": ("952cddfc1fe300f7", "3d197a4b46085150", "3d197a4b46085150"),
    "mine:llm_judge": ("0468fd1c329c0014", "b1be90c89c9cd4ab", "8f42ac6a61327158"),
    "zoray.rewards:llm_judge": ("8df93fa051ff7260", "63d9e6f02b889e78", "3e2ef021779269f2"),
    "zoray.compat.rules_4._llm_judge:llm_judge": ("e61acf297d4eb290",),
}
"""What `import_function` returns in 0.5.0, 0.6.0 and 0.7.0."""


def task_with(identity, folder):
    settings = RewardTask.model_construct(
        kind="reward", reward=identity.partition(SOURCE)[0], functions_dir=str(folder)
    )
    task = Mock(settings=settings, eval_size=2, _held_out=SimpleNamespace(digest="rows"))
    task.objective.identity = identity
    task.eval_digest = Task.eval_digest.fget(task)
    return task


@pytest.mark.parametrize("edit", ["", "LIMIT = 2"])
@pytest.mark.parametrize(("name", "digest"), [(name, digest) for name in RELEASED for digest in RELEASED[name]])
def test_evaluations_stay_comparable_unless_the_user_edits(name, digest, edit, tmp_path):
    (tmp_path / "mine.py").write_text(f"from zoray.rewards import llm_judge, overlap\n{edit}")
    stored = task_with(f"{name}{SOURCE}{digest}", tmp_path).eval_digest
    today = Redaction().data_facts(task_with(import_function(name, "", str(tmp_path))[1], tmp_path)).eval_digest
    journal = journal_of(tmp_path)
    for step, digests in enumerate((stored, today)):
        journal.begin(step, "", 1.0, eval_digest=digests)
        journal.report(record(step, evaluation=EVALUATION))
    is_edited = bool(edit) and name.startswith("mine")
    assert len(comparable_rows(journal.folder.rows("evaluations"))) == (1 if is_edited else 2)
    assert bool(journal.progress.warnings) == is_edited
