"""From a configuration to a replica: the memory that it will need, the loading, and the check afterwards."""
