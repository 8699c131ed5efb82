"""Time, memory and traffic, beside TRL and DDP."""
