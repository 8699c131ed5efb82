"""The keys of a run as pydantic models, with their defaults and checks. `zoray.run_file` reads them from a file."""

from zoray.schema.run import RunConfig as RunConfig
