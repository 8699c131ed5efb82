"""The keys of TRL, Axolotl and LLaMA-Factory. One table serves `zoray init --from` and the advice of errors.

Read `table` first. This folder may import what `zoray.run_file` may, and its neighbors there that do not import it.
"""
