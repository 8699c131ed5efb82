"""`zoray answers` for a run that chooses a class or a choice: held-out rows as `zoray predict` has them."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import groupby, islice
from typing import Any, NamedTuple

from launch.results.predictor import AnyPredictor, Form, Load, Prediction, forms_of
from launch.results.stored import ignore_warning
from launch.terminal.console import plain_console
from zoray.data.class_labels.classes import read_classes
from zoray.data.encoders import encoder_of_form
from zoray.data.encoders.choices import choices_of
from zoray.data.forms import files_by_form
from zoray.data.labels import number_of_label
from zoray.data.private_rows import make_split
from zoray.data.readers.columns import short
from zoray.data.source import Row
from zoray.errors import DataError
from zoray.ledger.log import Ledger
from zoray.model.weights.source import load_tokenizer
from zoray.run.folder import RunFolder
from zoray.schema import RunConfig
from zoray.schema.tasks.supervised import ClassificationTask, LabelWordsTask
from zoray.system.progress import printing_progress, with_progress

_MOST_ROWS = 1000
_LONGEST_CELL = 300


class _Question(NamedTuple):
    """A row, the names of its classes or choices, and the numbers of the right ones."""

    form: Form
    row: Row
    names: list[Any]
    right: set[int]

    def is_answered_by(self, prediction: Prediction) -> bool:
        if getattr(self.form.task, "multi_label", False):
            return set(prediction.numbers) == self.right
        return not self.right.isdisjoint(prediction.numbers)

    def named(self, numbers: Any) -> str:
        return ", ".join(short(self.names[number], _LONGEST_CELL) for number in sorted(numbers)) or "none"


def show_choices(
    folder: RunFolder, config: RunConfig, ledger: Ledger, step: int | None, count: int, load: Load
) -> None:
    """Print held-out rows with their label and their prediction: first the wrong ones of which the model is surest."""
    questions = list(islice(_questions(config, forms_of(folder, config, ledger)), _MOST_ROWS))
    before = _predicted(load(folder, config, ledger, 0), questions, config)
    after = _predicted(load(folder, config, ledger, step), questions, config)
    was_right = list(map(_Question.is_answered_by, questions, before))
    is_right = list(map(_Question.is_answered_by, questions, after))
    console = plain_console()
    at = f"at step {ledger.next_step if step is None else step}"
    console.print(f"{sum(is_right)} of {len(questions)} answers are right {at}, and {sum(was_right)} at step 0")
    if len(questions) == _MOST_ROWS:
        console.print(f"these are the first held-out rows; `zoray predict {folder.reference} FILE --to OUT` takes all")
    for index in sorted(range(len(questions)), key=lambda i: (is_right[i], -_certainty(after[i])))[: max(0, count)]:
        question = questions[index]
        cells = " ".join(short(question.row[0].get(name), _LONGEST_CELL) for name in question.form.columns)
        console.print(f"{'right' if is_right[index] else 'wrong'}: {cells}", emoji=False)
        console.print(f"    label:      {question.named(question.right)}", emoji=False)
        for name, prediction in (("prediction:", after[index]), ("at step 0: ", before[index])):
            probability = f", probability {_certainty(prediction):.2f}" if prediction.numbers else ""
            console.print(f"    {name} {question.named(prediction.numbers)}{probability}", emoji=False)


def _certainty(prediction: Prediction) -> float:
    probability = prediction.probability
    return min(probability, default=0.0) if isinstance(probability, list) else probability or 0.0


def _questions(config: RunConfig, forms: list[Form]) -> Iterator[_Question]:
    task = config.task
    tokenizer = load_tokenizer(config.model_keys)
    classes = read_classes(config) if isinstance(task, ClassificationTask) else None
    split = make_split(config, ignore_warning, held_out=True)
    assert task.held_out is not None
    for section, files in files_by_form(task, split.files(task.held_out)):
        form = next(form for form in forms if form.task == section)
        keys: Any = section
        for cells, place in split.rows(encoder_of_form(config, section, tokenizer), files, ignore_warning):
            if classes is not None:
                names, right = classes.names, set(classes.of_cell(cells[keys.label_column], keys, place))
            elif isinstance(keys, LabelWordsTask):
                names, right = list(keys.label_words), {number_of_label(keys, cells, place)}
            else:
                names, right = choices_of(keys, cells, place)
            yield _Question(form, (cells, place), names, right)


def _predicted(predictor: AnyPredictor, questions: list[_Question], config: RunConfig) -> list[Prediction]:
    """Return the prediction of each question. A row without one has no class, and so is wrong."""
    predictions = []
    with printing_progress(config.hides_data):
        for form, of_form in groupby(questions, lambda question: question.form):
            results = predictor.predict(form, (question.row for question in of_form))
            for _, result in with_progress(results, f"predicting with step {predictor.step}"):
                predictions.append(Prediction(None) if isinstance(result, DataError) else result)
    return predictions
