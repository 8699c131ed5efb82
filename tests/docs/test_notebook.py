"""The example notebook, in a real kernel, with the tiny model."""

from __future__ import annotations

import shutil

import nbformat
import pytest
from nbclient import NotebookClient

import zoray
from tests.support.paths import ROOT

TEMPLATE = (
    "{% for message in messages %}{{ message.role }}:\n{{ message.content }}{{ eos_token }}{% endfor %}"
    "{% if add_generation_prompt %}assistant:\n{% endif %}"
)


@pytest.mark.release
@pytest.mark.timeout(900)
def test_the_notebook_trains_twice_shows_its_curves_and_exports(tmp_path, monkeypatch):
    monkeypatch.setenv("IPYTHONDIR", str(tmp_path / "ipython"))
    notebook = nbformat.read(ROOT / "docs" / "example.ipynb", as_version=4)
    (parameters,) = [cell for cell in notebook.cells if "parameters" in cell.metadata.get("tags", ())]
    model = shutil.copytree(ROOT / "tests" / "model", tmp_path / "model")
    (model / "chat_template.jinja").write_text(TEMPLATE)
    parameters.source = f"MODEL = {str(model)!r}\nSTEPS = 3"
    client = NotebookClient(notebook, timeout=None, resources={"metadata": {"path": tmp_path}})
    with client.setup_kernel():
        client.execute(cleanup_kc=False)
        reply = client.wait_for_reply(client.kc.complete("zoray.train(per_pass"))
    assert "per_pass_batch_size=" in reply["content"]["matches"]

    outputs = [output for cell in notebook.cells for output in cell.get("outputs", ())]
    pages = [output.data["text/html"] for output in outputs if output.output_type == "display_data"]
    assert len(pages) == 2
    assert all('<progress value="3" max="3"' in page and "<polyline" in page for page in pages)
    assert [zoray.open(run).status().state for run in (tmp_path / "runs").iterdir()] == ["done", "done"]
    assert len(list(tmp_path.glob("adapters/*/adapter_model.safetensors"))) == 1
    assert outputs[-1].data["text/plain"].startswith("[")
