"""Where a run is kept: in a folder or in a bucket, behind the interface of `base`."""
