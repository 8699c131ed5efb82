"""Runs from before release 0.2.0, as commit d59b0b2 wrote them. `launch._internal.compat.migrate` converts them."""

OLD_COMMIT = "d59b0b2"
