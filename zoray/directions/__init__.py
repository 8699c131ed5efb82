"""Turns (run seed, step, index) into a random perturbation of all trained weights."""
