"""Keeps a coordinator at work, from the process that has started a run.

Read `supervisor` first. This folder may import what `actors.coordinator` may, and its neighbors there that do not
import it.
"""
