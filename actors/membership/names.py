"""A replica's name, which tells its site and the guest that runs it."""


def replica_name(number: int, owner: str, guest: str = "") -> str:
    """Return a replica's name: `r3`, or `r3@north` at the site north, or `desk/r3` on the guest desk."""
    name = f"r{number}@{owner}" if owner else f"r{number}"
    return f"{guest}/{name}" if guest else name


def replica_guest(replica: str) -> str:
    """Return the guest in a replica's name. It is empty for a replica in the coordinator's own cluster."""
    return replica.rpartition("/")[0]


def replica_owner(replica: str) -> str:
    """Return the owner in a replica's name."""
    return replica.partition("@")[2]
