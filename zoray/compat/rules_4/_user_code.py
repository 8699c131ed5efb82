"""How rewards, tools and environments run under `data_rules: 4`."""

from __future__ import annotations

from zoray._core.user_code.toolbox import LOST, Toolbox, pickled_attributes
from zoray._core.user_code.tools import Service, seed_global_generators


def awaits_batch(name: str, rules: int) -> bool:
    """Call an `async` reward for each completion alone."""
    return False


class _Service(Service):
    def leave_parent(self) -> None:
        """Keep the modules of the forked process."""

    def seed(self, seed: int) -> None:
        """Leave the generators of the user's modules as they are."""
        seed_global_generators(seed)

    def attributes(self) -> dict[str, bytes]:
        """Leave out the attributes of the class, and those that cannot be pickled."""
        return {name: content for name, content in pickled_attributes(self._environment).items() if content != LOST}


def service(toolbox: Toolbox, rules: int | None) -> Service:
    """Return what plays the episodes."""
    return _Service(toolbox)
