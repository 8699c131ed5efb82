"""Write the pages that are generated from the code: python -m docs.generate."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from docs import api, cli, configuration, differences, keys, metrics

_DOCS = Path(__file__).parent

PAGES: dict[Path, Callable[[], str]] = {
    _DOCS / "api.md": api.markdown,
    _DOCS / "cli.md": cli.markdown,
    _DOCS / "configuration.md": configuration.markdown,
    differences.PAGE: differences.markdown,
    _DOCS / "metrics.md": metrics.markdown,
    _DOCS.parent / "launch" / "program" / "keys.py": keys.source,
}
"""What makes the text of each page."""


def main() -> None:
    """Write all pages."""
    for path, markdown in PAGES.items():
        path.write_text(markdown(), "utf-8")


if __name__ == "__main__":
    main()
