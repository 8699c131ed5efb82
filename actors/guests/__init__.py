"""The transport through a run's folder or bucket. `reception` is the lead's end, and `host` a guest's."""
