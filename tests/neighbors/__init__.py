"""Zoray with the real programs around it. Each test has a network of its own, with only loopback, and needs root."""
