"""The keys of a run as pydantic models, with their defaults and checks. `zoray._core.config` reads them from a file."""

from zoray._core.schema.run import RunConfig as RunConfig
