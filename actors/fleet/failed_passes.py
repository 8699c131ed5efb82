"""Finds the examples of the passes that fail, for the error that ends a run. Only a replica has the data."""

from __future__ import annotations

import re
from collections.abc import Iterable

from actors.protocol.messages import Item
from actors.transport.link import Link
from actors.transport.records import ListExamples
from zoray.schema.plan import Extent
from zoray.step.records import Kind

_MOST_LISTED = 64


class FailedPasses:
    """The passes that have failed since the last commit. A fresh replica tries them before the run ends."""

    def __init__(self) -> None:
        self._extents: dict[Item, Extent | None] = {}
        self._examples: dict[Item, list[int]] = {}

    def note(self, items: Iterable[Item], extent: Extent | None) -> None:
        """Note that a replica has failed in these items."""
        self._extents |= {item: extent for item in items if item.kind is Kind.PASS}

    def clear(self) -> None:
        self._extents = {}
        self._examples = {}

    async def ask(self, replica: Link) -> None:
        """Ask a replica that is about to join for the examples that are not known yet."""
        if replica.config.hides_data or not replica.round_trip.is_short:
            return
        for item, extent in list(self._extents.items()):
            if item not in self._examples:
                self._examples[item] = (await replica.ask(ListExamples(item.step, item.part, extent)))[0]

    def explained(self, text: str) -> str:
        """Return an error's text, with the examples of the passes that it names."""
        for item, examples in self._examples.items():
            if examples and re.search(rf"\b{item}\b", text):
                listed = ", ".join(map(str, examples[:_MOST_LISTED])) + ", ..." * (len(examples) > _MOST_LISTED)
                text = f"{text.rstrip('.')}. The {item} reads the training examples {listed}"
        return text
