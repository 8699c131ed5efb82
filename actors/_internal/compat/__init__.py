"""What the actors keep for earlier releases. Only `zoray.compat.aliases` refers to it."""
