"""What a model in a bucket costs at a start."""

from __future__ import annotations

from unittest.mock import patch

import pytest

from actors.cluster.server import ReplicaServer
from tests.support.paths import ROOT
from tests.support.run_builder import write_config
from zoray.run_file.load import load
from zoray.step.loading.shapes import quick_shapes, shapes_of, stored_shapes
from zoray.system import files

MODEL = ROOT / "tests" / "model"

pytestmark = pytest.mark.slow


@pytest.fixture
def config(s3, tmp_path):
    return load(write_config(tmp_path), [f"model={s3.put(MODEL, 'model')}"])


def test_the_command_needs_no_transformers_for_the_shapes_of_a_small_model(config):
    with patch("zoray.step.loading.shapes.shapes_of", side_effect=AssertionError):
        assert quick_shapes(config.model_keys) == stored_shapes(MODEL) != {}


def test_a_model_with_a_longer_header_is_built_for_its_shapes(config, monkeypatch):
    monkeypatch.setattr("zoray.step.loading.shapes._SMALL_HEADER", 100)
    with patch("zoray.step.loading.shapes.shapes_of", wraps=shapes_of) as built:
        assert quick_shapes(config.model_keys) and built.called


def test_each_loading_lists_the_files_once(config, tmp_path):
    for _ in range(2):
        with patch.object(files, "list_files", wraps=files.list_files) as listing:
            ReplicaServer().call(1, "load", "r0", config, str(tmp_path))
        assert [call.args[0] for call in listing.call_args_list].count(config.model) == 1
