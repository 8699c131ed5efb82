"""Parses chats, renders them with the model's chat template, and finds the spans that are trained.

Read `renderer` first. This folder may import what `zoray.data` may, and of its neighbors `cells` and `dependencies`.
"""
