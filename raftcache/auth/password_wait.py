"""Lets an asyncio task wait for a password check, which the `Authorizer` itself reports only by callback."""

import asyncio

from raftcache.auth.authorizer import Authorizer
from raftcache.auth.login import Login


async def wait_for_password_check(authorizer: Authorizer, login: Login) -> bool:
    """Waits until the client's password has been checked, or the check was refused because too many were waiting.

    Returns False at once if no check is needed, and otherwise True. `Authorizer.permissions` tells the check's result.
    """
    if authorizer.is_ready(login):
        return False
    checked = asyncio.Event()
    authorizer.when_ready(login, checked.set)
    await checked.wait()
    return True
