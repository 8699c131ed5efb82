"""The keys of TRL, Axolotl and LLaMA-Factory. One table serves `zoray init --from` and the advice of errors."""
