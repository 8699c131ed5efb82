"""Gives the site the layout of the repository, so that the same relative links work in both.

MkDocs takes its pages from one folder. The manual also has pages outside docs/, and README.md is its index.
"""

from __future__ import annotations

from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files

_ROOT = Path(__file__).resolve().parents[1]

_SOURCES = (
    "README.md",
    "CHANGELOG.md",
    "CONTRIBUTING.md",
    "LICENSE",
    "benchmarks/*.md",
    "benchmarks/**/*.py",
    "docs/*.md",
    "docs/*.png",
    "docs/*.svg",
    "docs/plain.py",
    "docs/example.ipynb",
    "k8s/README.md",
)


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """The theme's files, and the manual's under their paths in the repository."""
    theme = [file for file in files if file.src_dir != config.docs_dir]
    paths = [path.relative_to(_ROOT).as_posix() for pattern in _SOURCES for path in sorted(_ROOT.glob(pattern))]
    manual = [File(path, str(_ROOT), config.site_dir, config.use_directory_urls) for path in paths]
    return Files([*theme, *manual])
