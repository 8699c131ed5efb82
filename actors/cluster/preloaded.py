"""The modules that a fork server imports once, so that the replicas on its machine start without waiting for them."""

LIBRARIES = (
    "actors.cluster.server",
    "torch",
    "transformers.modeling_utils",
    "transformers.modeling_layers",
    "transformers.models.auto.modeling_auto",
    "transformers.models.auto.tokenization_auto",
    "zoray.step.loading.load",
    "zoray.step.loading.task",
    "zoray.run.snapshot",
    "peft",
)
"""What a replica imports. Those that are likelier to touch a GPU come later."""
