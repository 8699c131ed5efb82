"""Starts or joins Ray, checks the machine, and keeps a run's coordinator alive."""
