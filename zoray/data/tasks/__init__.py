"""One `zoray.data.base.Task` for each kind of task: its batches, its objective and its evaluation."""
