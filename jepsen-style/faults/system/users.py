"""The users of a run with access control. All have the same password. The empty name stands for no credentials."""

from base64 import b64encode

ADMIN = "harness"
APPLICATION = "application"
"""The user of the workloads' clients."""
ROLES = {ADMIN: "admin", APPLICATION: "readwrite"}
PASSWORD = "only-for-fault-runs"


def metadata_of(user: str) -> tuple[tuple[str, str], ...]:
    """Returns the gRPC metadata that signs in as `user`."""
    return (("authorization", f"Basic {b64encode(f'{user}:{PASSWORD}'.encode()).decode()}"),) if user else ()


def environment_of(user: str) -> dict[str, str]:
    """Returns the environment variables with which the command line and the Python client sign in as `user`."""
    return {"RAFTCACHE_USER": user, "RAFTCACHE_PASSWORD": PASSWORD} if user else {}


def redis_url(user: str, *, address: str, database: int) -> str:
    """Returns the URL with which redis-py signs in as `user`."""
    return f"redis://{f'{user}:{PASSWORD}@' if user else ''}{address}/{database}"
