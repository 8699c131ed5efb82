"""What this machine offers: CPUs, GPUs, and files in folders and buckets.

Read `files` first. This folder may import no other folder of `zoray`.
"""
