"""What the commands and the Python call do. The package is private, so the names inside are plain."""
