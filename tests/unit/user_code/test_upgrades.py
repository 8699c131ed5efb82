"""A resumed run keeps its evaluations, and so its best step, unless the user has edited its reward function."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from actors.replica.redaction import Redaction
from tests.support.journal import EVALUATION, journal_of, record
from zoray.data.base import Task
from zoray.ledger.evaluation import comparable_rows
from zoray.schema.tasks.reward import RewardTask
from zoray.user_code.functions import SOURCE, import_function

pytestmark = pytest.mark.usefixtures("without_earlier_copies")


def task_with(identity, folder):
    settings = RewardTask.model_construct(
        kind="reward", reward=identity.partition(SOURCE)[0], functions_dir=str(folder)
    )
    task = Mock(settings=settings, eval_size=2, _left_out=0, _held_out=SimpleNamespace(digest="rows"))
    task.objective.identity = identity
    task.eval_digest = Task.eval_digest.fget(task)
    return task


@pytest.mark.parametrize("edit", ["", "LIMIT = 2"])
@pytest.mark.parametrize("name", ["mine:overlap", "mine:llm_judge", "zoray.rewards:llm_judge"])
def test_evaluations_stay_comparable_unless_the_user_edits(name, edit, tmp_path):
    def digest(folder, edit):
        folder.mkdir()
        (folder / "mine.py").write_text(f"from zoray.rewards import llm_judge, overlap\n{edit}")
        return Redaction().data_facts(task_with(import_function(name, "", str(folder))[1], folder)).eval_digest

    stored, today = digest(tmp_path / "before", ""), digest(tmp_path / "after", edit)
    journal = journal_of(tmp_path)
    for step, digests in enumerate((stored, today)):
        journal.begin(step, "", 1.0, eval_digest=digests)
        journal.report(record(step, evaluation=EVALUATION))
    is_edited = bool(edit) and name.startswith("mine")
    assert len(comparable_rows(journal.folder.rows("evaluations"))) == (1 if is_edited else 2)
    assert bool(journal.progress.warnings) == is_edited
