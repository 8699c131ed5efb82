"""What the actors keep for earlier releases. Today's code refers to it only by name."""
