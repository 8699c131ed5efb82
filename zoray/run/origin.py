"""What a run's card says of the runs before it: their names, and the privacy budgets that they have spent.

A new run takes that from the card of the export that it begins from, and keeps it. So it passes on through any number
of runs, also if they are deleted.
"""

from __future__ import annotations

import logging
import os
import re
from contextlib import suppress
from pathlib import Path

from zoray.errors import ModelError
from zoray.model.weights.source import find, is_path, model_file
from zoray.run.folder import RunFolder
from zoray.run_file.uploads import INPUTS, as_submitted
from zoray.schema import RunConfig
from zoray.system.files import shown

ORIGIN = "origin.md"
"""Name of the card's section among a run's inputs."""

_TITLE = "Origin"
_PRIVACY = "Differential privacy"


def keep_origin(folder: RunFolder, config: RunConfig) -> None:
    """Store the section for a new run, if it has a parent or begins from an export whose card has one of the two."""
    sections = _sections(_first_card(config))
    if config.from_run is None and not sections.keys() & {_TITLE, _PRIVACY}:
        return
    paragraphs = [_began_from(folder, config)]
    if _PRIVACY in sections:
        paragraphs += [
            sections[_PRIVACY].replace("This model was", "That model was", 1),
            "Further training keeps this guarantee for those data, unless it reads them again. The guarantee does not "
            "cover the data of later runs.",
        ]
    paragraphs += filter(None, [sections.get(_TITLE)])
    folder.store.write(f"{INPUTS}/{ORIGIN}", "\n\n".join(paragraphs).encode())


def add_origin(folder: RunFolder, config: RunConfig, card: Path) -> None:
    """Append the section to an export's README.md, if the run has one."""
    text = (folder.store.read(f"{INPUTS}/{ORIGIN}") or b"").decode(errors="replace")
    if not text and config.from_run is not None:
        lost = "the record of earlier runs is lost, with any privacy budget that they have spent"
        logging.getLogger(__name__).warning("%s/%s is missing: %s", INPUTS, ORIGIN, lost)
        text = f"{_began_from(folder, config)} Otherwise, {lost}."
    if text:
        with card.open("a", encoding="utf-8") as file:
            file.write(f"\n## {_TITLE}\n\n{text}\n")


def _began_from(folder: RunFolder, config: RunConfig) -> str:
    if config.from_run is None:
        source = f"the export {_name(as_submitted(config.from_adapter or config.model))}"
    else:
        source = f"the model of step {config.from_run_step} of the run {_name(config.from_run)}"
    return f"The run {_name(folder.name)} began from {source}."


def _name(place: str) -> str:
    """Return the last part of a path, as code in Markdown. A card is published, and the folders are nobody's affair."""
    return "`" + re.sub(r"[`\s]", " ", Path(shown(place)).name) + "`"


def _first_card(config: RunConfig) -> str:
    """Return the card of the export that a run begins from. For a whole model, the hub is not asked."""
    source = config.adapter_keys or config.model_keys
    if config.adapter_keys or is_path(source.model) or os.path.isdir(source.model):
        with suppress(ModelError):  # loading it says what is wrong
            if path := model_file(find(source, weights=False), "README.md"):
                text = path.read_text("utf-8", errors="replace")
                return text if "\ntags: [zoray]\n" in text else ""
    return ""


def _sections(card: str) -> dict[str, str]:
    parts = (section.partition("\n") for section in card.split("\n## ")[1:])
    return {title: text.strip() for title, _, text in parts}
