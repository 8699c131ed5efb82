"""Losses at theta + epsilon z and theta - epsilon z, without ever writing to a weight."""
