"""The backward pass of `estimator: backprop`: sketches of the gradient, without the gradient.

Read `runner` first. This folder may import what `zoray.model` may, and of its neighbors `forward`.
"""
