"""Find methods that delete, outside of the two modules that may. ruff finds the functions, and cannot see methods."""

import ast
import sys
from collections.abc import Iterator
from pathlib import Path

PACKAGES = ("zoray", "actors", "launch")
ALLOWED = ("zoray/system/deleting.py", "zoray/system/file_clients.py")
METHODS = {"unlink", "rmdir", "rmtree", "rm", "rm_file", "delete_file", "delete_dir", "delete_dir_contents"}


def faults(root: Path) -> Iterator[str]:
    """Yield a line for each use of a method of pathlib, fsspec or pyarrow that deletes."""
    for path in sorted(path for package in PACKAGES for path in (root / package).rglob("*.py")):
        name = path.relative_to(root).as_posix()
        for node in ast.walk(ast.parse(path.read_bytes())) if name not in ALLOWED else ():
            if isinstance(node, ast.Attribute) and node.attr in METHODS:
                yield f"{name}:{node.lineno}: `{node.attr}` deletes; call {ALLOWED[0]} with a proof"


if __name__ == "__main__":
    sys.exit("\n".join(faults(Path.cwd())) or None)
