"""The sections of a run file, with their keys."""

from zoray.schema import RunConfig
from zoray.schema.memory import MemoryConfig, QuantizationConfig
from zoray.schema.privacy import PrivacyConfig
from zoray.schema.sites import SiteConfig
from zoray.schema.tasks import TASKS
from zoray.schema.trainables import TRAINABLES


def declared_keys():
    """Return each key as (section, name). The section of a top-level key is empty."""
    return {(name, key) for name, section in _sections() for key in section.model_fields}


def _sections():
    yield from {"": RunConfig, "memory": MemoryConfig, "quantization": QuantizationConfig}.items()
    yield from {"privacy": PrivacyConfig, "sites.NAME": SiteConfig}.items()
    yield from (("task", section) for section in TASKS.values())
    for name, trainable in TRAINABLES.items():
        if trainable.section:
            yield f"trainable.{name}", trainable.section.model_fields[name].annotation
