"""Functions whose released signatures default to old rules, with the rules of a new run."""

from functools import partial

from zoray._core import replica
from zoray._core.data import examples, labels, source
from zoray._core.schema import RunConfig

DATA_RULES = RunConfig.model_fields["data_rules"].default
MODEL_RULES = RunConfig.model_fields["model_rules"].default

find_files = partial(source.find_files, rules=DATA_RULES)
read_rows = partial(source.read_rows, rules=DATA_RULES)
number_of_label = partial(labels.number_of_label, rules=DATA_RULES)
sample_ids = partial(examples.sample_ids, rules=DATA_RULES)
base_digest = partial(replica.base_digest, model_rules=MODEL_RULES)
