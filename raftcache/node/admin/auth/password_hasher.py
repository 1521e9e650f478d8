"""Hashes the passwords that admin calls set, without blocking the event loop."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from raftcache.auth.hashing import check_new_password, hash_password, matching_hash

_THREAD: Final = ThreadPoolExecutor(1, thread_name_prefix="raftcache-new-password")
"""The one thread that hashes new passwords, which bounds their memory and CPU time. It starts with the first password.
Sign-ins have another thread, so neither delays the other.
"""


async def stored_hash(password: bytes, existing: tuple[str, ...]) -> str:
    """Returns the hash to store for `password`. If one of the user's `existing` hashes matches, it is reused, so
    setting the same password again changes nothing. Each hash takes about 30 ms, in a thread.

    Raises: `InvalidRequest` if the password is too short or too long, or looks like a token.
    """
    check_new_password(password)
    return await asyncio.get_running_loop().run_in_executor(
        _THREAD, lambda: matching_hash(password, existing) or hash_password(password)
    )
