"""Run files are YAML 1.2, and those of earlier releases mean what they meant."""

import pytest
import yaml

from zoray.errors import ConfigError
from zoray.run_file.load import dump, load
from zoray.run_file.yaml12 import dump_yaml, parse

RUN = "model: m\nmax_steps: 1\ntask:\n  kind: classification\n  train: t\n"
LOOKALIKES = ["yes", "no", "on", "08", "0100", "0o17", "1_000", "1_0e3", "-.5", "1e3", "1:30", "2026-01-31", "=", "-_"]


@pytest.fixture
def loaded(tmp_path):
    def loaded(text, *overrides, encoding="utf-8"):
        (tmp_path / "run.yaml").write_bytes(text.encode(encoding))
        return load(tmp_path / "run.yaml", overrides)

    return loaded


@pytest.mark.parametrize("header", ["", "%YAML 1.1\n---\n"])
def test_plain_values(header):
    values = {
        "0100": 100,
        "1_000": 1000,
        "0x10": 16,
        "1e-3": 0.001,
        ".1e5": 10000.0,
        "True": True,
        "~": None,
        **{text: text for text in ("yes", "no", "on", "off", "y", "2026-01-31", "2026-31-01", "=", "-_", "._")},
    }
    for text, value in values.items():
        parsed = parse(f"{header}key: {text}", "here")["key"]
        assert (parsed, type(parsed)) == (value, type(value))


def test_a_key_that_wants_a_text_gets_it_as_written(loaded):
    words = "  prompt: '{text}'\n  label_words: {1: 1.0, true: false, 08: 007}\n  label_column: 2024\n"
    run = loaded(RUN + words + "run_name: 1.10\n", "trainable={lora: {target_modules: [08, q]}}")
    assert run.task.label_words == {"1": "1.0", "true": "false", "08": "007"}
    assert (run.run_name, run.task.label_column, run.trainable.lora.target_modules) == ("1.10", "2024", ["08", "q"])
    assert loaded(RUN + "run_name: 2026-01-31").run_name == "2026-01-31"


def test_merge_keys_and_aliases(loaded):
    merged = "[{kind: causal_lm, train: 1, eval: 3}, {eval: 4}]"
    run = loaded(f"model: m\nmax_steps: &n 5\nseed: *n\ntask:\n  train: 2\n  <<: {merged}\n")
    assert (run.seed, run.task.kind, run.task.train, run.task.eval) == (5, "causal_lm", "2", "3")


@pytest.mark.slow
@pytest.mark.parametrize("text", LOOKALIKES)
def test_texts_that_look_like_other_values_survive_both_libraries(loaded, text):
    """Release 0.2.0 wrote config.yaml with PyYAML, which leaves `08` and `0o17` without quotes."""
    run = loaded(RUN + f"  text_column: '{text}'\nlearning_rate: 1e-6\n")
    data = run.model_dump(mode="json")
    assert loaded(yaml.safe_dump(data)) == loaded(dump(run)) == run
    assert yaml.safe_load(dump(run)) == data


def test_long_texts_are_written_back_equal():
    data = {"prompt": "two  spaces, a \\ and\na line break \u2028 " * 30, "plain": "a  b " * 100 + "c"}
    assert parse(dump_yaml(data), "here") == data


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_files_of_windows(loaded, encoding):
    text = RUN + "  text_column: |\n    é\n    b\n"
    assert loaded(text.replace("\n", "\r\n"), encoding=encoding) == loaded(text)


@pytest.mark.parametrize(
    ("text", "words"),
    [
        (RUN.replace("  ", "\t"), ["line 4", "with spaces"]),
        (RUN + "seed:1\nreplicas: 1\n", ["colon and a space"]),
        (RUN + '  eval: "C:\\data\\x.csv"\n', ["line 6", "single quotes"]),
        (RUN + "---\nseed: 1\n", ["one document"]),
        (RUN + "seed: !!int x\n", ["not YAML"]),
        (RUN + "seed: *nowhere\n", ["line 6", "nowhere"]),
        (RUN + "seed: \x01\n", ["line 6"]),
        (RUN + "  text_column: {text}\n", ["line 6", "in quotes"]),
        (RUN + "  text_column: {{text}}\n", ["line 6", "in quotes"]),
        (RUN + "snapshot_dir: false\n", ["snapshot_dir is False"]),
    ],
)
def test_mistakes_are_told_with_their_cause(loaded, text, words):
    with pytest.raises(ConfigError) as caught:
        loaded(text)
    assert [word for word in words if word not in str(caught.value)] == []
