"""The part of an export's model card that states its privacy."""

from __future__ import annotations

import re
from pathlib import Path

from zoray.config import RunConfig
from zoray.ledger._header import Header
from zoray.runs import RunFolder


def state_privacy(folder: RunFolder, config: RunConfig, steps: int, export: Path) -> None:
    """Add a private run's epsilon to the export's README.md. If the tables lack steps, the budget is the bound."""
    privacy = config.privacy
    if privacy is None:
        return
    row = folder.last("steps")
    spent = row.get("epsilon", privacy.epsilon) if row and row["step"] + 1 >= steps else privacy.epsilon
    unit = f"all rows with one value of the column {_as_text(privacy.unit)}" if privacy.unit else "one row"
    if config.sites:
        unit += " at one site"
    text = (
        "\n## Differential privacy\n\n"
        f"This model was fine-tuned with (ε, δ)-differential privacy for {unit}, "
        f"added or removed: ε = {spent:g} of a budget of {privacy.epsilon:g}, and δ = {privacy.delta:g}. The run had "
        f"Poisson sampling, a clip of {privacy.clip:g} for each {'such unit' if privacy.unit else 'example'}, Gaussian "
        "noise, and the PRV accountant. The base model's training data, held-out data, and runs with other keys are "
        "not covered.\n"
    )
    if config.trainable_rule.files:
        text += (
            "\nThe adapter's bases came from a file, and the guarantee does not cover the data that they were computed "
            "from.\n"
        )
    with folder.store.open_ledger(quick=True) as ledger:
        text += _mechanisms(ledger.header)
    with (export / "README.md").open("a", encoding="utf-8") as card:
        card.write(text)


def _mechanisms(header: Header) -> str:
    """Return a table from which epsilon can be computed. A ledger of release 0.3.0 lacks its values."""
    records = {site: facts.get("privacy") for site, facts in header.get("sites", {}).items()}
    rows = [
        f"| {data} | {record['noise_multiplier']} | {record['sampling_rate']} | {record['sums']} | {record['count']} "
        f"| {record['count_deviation']} |\n"
        for data, record in (records or {"all": header.get("privacy")}).items()
        if record
    ]
    if not rows:
        return ""
    return (
        "\nThe budget pays for one Gaussian count, and for these subsampled Gaussian sums. A run that ended early has "
        "made fewer.\n\n"
        "| data | noise multiplier | sampling rate | sums | noised count | deviation of the count |\n"
        "|---|---|---|---|---|---|\n" + "".join(rows)
    )


def _as_text(name: str) -> str:
    """Quote a name so that Markdown shows it as it is."""
    return '"' + re.sub(r"([!-/:-@\[-`{-~])", r"\\\1", " ".join(name.split())) + '"'
