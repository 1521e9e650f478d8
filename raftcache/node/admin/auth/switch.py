"""The admin calls that switch access control on and off, and report its state on each node."""

from dataclasses import replace

from raftcache.auth.login import Login
from raftcache.auth.roles import Privilege
from raftcache.auth.table import AuthTable
from raftcache.catalog.metadata import ClusterMetadata, NodeMetadata
from raftcache.errors import PreconditionFailed, Unauthenticated
from raftcache.node.admin.auth.caller import AdminCaller
from raftcache.node.admin.auth.node_state import AUTH_STATE, NodeAuthState
from raftcache.node.admin.auth.table_updater import AuthChange, AuthTableUpdater
from raftcache.node.admin.peer_client import PeerClient
from raftcache.node.node import Node


class AuthSwitch:
    """Serves the admin calls behind `raftcache auth status`, `enable` and `disable`."""

    def __init__(self, node: Node, updater: AuthTableUpdater) -> None:
        self._node = node
        self._peers = PeerClient(node)
        self._updater = updater

    async def status(self) -> tuple[ClusterMetadata, list[tuple[NodeMetadata, NodeAuthState | None]]]:
        """Returns this node's cluster metadata, and a `(node, access control state)` pair for each node. The state is
        None if the node did not respond. The call needs no quorum.
        """
        metadata = self._node.require_engine().metadata
        states = await self._peers.call_all(metadata.nodes, AUTH_STATE, None)
        return metadata, [(entry, states.get(node)) for node, entry in metadata.nodes.items()]

    async def enable(self, caller: AdminCaller, *, force: bool = False) -> AuthChange:
        """Switches access control on. It warns of exposed peer ports without TLS, which bypass access control.

        Raises: `PreconditionFailed` if there is no administrator, if nodes would refuse each other, or, without
        `force`, if the caller's own credentials are not those of an administrator.
        """
        table = await self._updater.read()
        enabled = table.with_enabled(True)
        if enabled is not table and not force:
            await _check_no_lockout(caller, enabled)
        states = (await self.status())[1]
        if names := [entry.name for entry, state in states if state and state.would_refuse_peers]:
            raise PreconditionFailed(
                f"these nodes would reject their peers, which run as another operating system user: {', '.join(names)}. "
                "First run all nodes as one user, or give their peer ports TLS"
            )
        change = await self._updater.update(
            caller,
            lambda table: table.with_enabled(True),
            done="access control is on",
            unchanged="access control is already on",
        )
        if plain := [entry.name for entry, state in states if state and state.plain_peer_port]:
            change.warnings.append(
                "the peer ports of these nodes listen on non-loopback addresses without TLS (tls.insecure): "
                f"{', '.join(plain)}. Anyone who can reach these ports can read and change everything without "
                "credentials; set tls.cert"
            )
        return change

    async def disable(self, caller: AdminCaller) -> AuthChange:
        """Switches access control off, and keeps the users, roles and tokens.

        Raises: `PreconditionFailed` if a node relies on access control to protect ports beyond loopback.
        """
        if names := [entry.name for entry, state in (await self.status())[1] if state and state.required]:
            raise PreconditionFailed(
                f"these nodes rely on access control to protect their ports: {', '.join(names)}. First restart them "
                "without auth.required"
            )
        return await self._updater.update(
            caller,
            lambda table: table.with_enabled(False),
            done="access control is off: anyone who can connect has full access",
            unchanged="access control is already off",
        )


async def _check_no_lockout(caller: AdminCaller, enabled: AuthTable) -> None:
    """Raises `PreconditionFailed` unless the caller would be an administrator under `enabled`, the table with access
    control switched on. Passing the check proves that somebody knows an administrator's credentials.
    """
    given = caller.login
    login = Login(given.address, user=given.user, secret=given.secret, certificate_names=given.certificate_names)
    trial = replace(caller, authorizer=caller.authorizer.preview(enabled), login=login)
    await trial.sign_in()
    try:
        if trial.has(Privilege.ADMIN):
            return
        why = f"user {trial.verified_user} does not have the role admin"
    except Unauthenticated as refusal:
        why = refusal.message if login.secret else "you gave no credentials"
    raise PreconditionFailed(
        f"you would lock yourself out: {why}. Repeat the command with the credentials of an administrator "
        "(RAFTCACHE_USER and RAFTCACHE_PASSWORD, or `raftcache auth login`), or add --force"
    )
