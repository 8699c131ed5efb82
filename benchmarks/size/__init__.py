"""Large models, data, runs and clusters."""
