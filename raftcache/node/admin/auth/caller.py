"""`AdminCaller`: the client that makes one admin call, with the checks of its rights."""

from dataclasses import dataclass, replace

from raftcache.auth.authorizer import Authorizer
from raftcache.auth.hashing import TOKEN_PREFIX
from raftcache.auth.login import Login
from raftcache.auth.password_wait import wait_for_password_check
from raftcache.auth.permissions import Permissions
from raftcache.auth.roles import Privilege
from raftcache.catalog.jobs import JobOrigin
from raftcache.errors import PermissionDenied
from raftcache.model.ids import NO_USER, NODE_ADMIN
from raftcache.shard.reconcile.change_queue import ADMINISTRATORS, user_author
from raftcache.shard.rpc.messages import ChangeAuthor


@dataclass(slots=True, frozen=True)
class AdminCaller:
    """A caller whose every check asks the node's `Authorizer` anew, and so sees a revocation during the call."""

    authorizer: Authorizer
    login: Login
    action: str
    """The name of the call in the audit log."""

    async def sign_in(self) -> None:
        """Waits until the client's password has been checked, if it gave one. The result shows in `permissions`."""
        await wait_for_password_check(self.authorizer, self.login)

    def permissions(self) -> Permissions:
        """Returns what the client may do now. Raises: the errors of `Authorizer.permissions`."""
        return self.authorizer.permissions(self.login, self.action)

    def has(self, privilege: Privilege) -> bool:
        """Returns whether the client has `privilege`. Raises: the errors of `Authorizer.permissions`."""
        return self.permissions().has(privilege)

    def require(self, privilege: Privilege) -> None:
        """Raises `PermissionDenied`, or an error of `Authorizer.permissions`, unless the client has `privilege`."""
        self.authorizer.require_privilege(self.login, self.action, privilege)

    def require_namespace_admin(self, namespace: str) -> None:
        """Raises `PermissionDenied` unless the client may administer the named namespace, which need not exist."""
        self.authorizer.require_namespace_admin(self.login, self.action, namespace)

    def deny(self, forbidden: str) -> PermissionDenied:
        """Records a refusal, and returns its error. `forbidden` completes the message "user NAME may not ..."."""
        return self.authorizer.deny(self.login, self.action, forbidden)

    @property
    def verified_user(self) -> str:
        """The name of the client's user, or "" while access control is off and anybody could have added that user."""
        return self.authorizer.user_name(self.login) if self.authorizer.enabled else ""

    @property
    def sign_in_method(self) -> str:
        """One of `password`, `token`, `certificate` and `node secret`, or "" if the client has not signed in."""
        user_id = self.permissions().user_id
        if user_id == NO_USER:
            return ""
        if user_id == NODE_ADMIN:
            return "node secret"
        if self.login.secret.startswith(TOKEN_PREFIX):
            return "token"
        return "password" if self.login.user else "certificate"

    def change_author(self) -> ChangeAuthor:
        """Returns the author under which the client's changes of the cluster metadata are queued."""
        return ADMINISTRATORS if self.has(Privilege.OPERATE) else user_author(self.verified_user)

    def job_origin(self, *, reason: str = "", key: str = "") -> JobOrigin:
        """Returns the origin of a job that this client submits, with its reason and idempotency key."""
        return JobOrigin(reason=reason, key=key, user=self.verified_user)

    async def knows_password(self, password: bytes) -> str:
        """Checks whether `password` is a password of the client's own user. Returns the stored hash that it matches, or
        "". A wrong password is delayed and audited like any failed sign-in.

        Raises: `Overloaded` if too many attempts of the client's host are waiting.
        """
        attempt = replace(self, login=Login(self.login.address, user=self.permissions().user, secret=password))
        await attempt.sign_in()
        if attempt.login.unverified:
            attempt.permissions()
        return attempt.login.matched_hash
