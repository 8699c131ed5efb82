"""Turns a checkpoint into weights that can be trained."""
