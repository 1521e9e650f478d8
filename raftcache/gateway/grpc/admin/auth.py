"""The gRPC methods of `AuthService`, which manage access control. No message here has a field for a hash."""

from bisect import bisect_right
from collections.abc import Callable, Iterable
from enum import StrEnum
from typing import Final, TypeVar

from google.protobuf.message import Message

from raftcache.admin.v1 import auth_pb2
from raftcache.auth.hashing import token_id_of
from raftcache.auth.roles import BUILTIN_ROLES, Access, ChannelGrant, KeyGrant, Privilege, Role
from raftcache.auth.table import Token
from raftcache.clock import Clock
from raftcache.errors import InvalidRequest
from raftcache.gateway.grpc.admin.messages import from_message, to_message
from raftcache.gateway.grpc.server.parsing import unknown_enum_error
from raftcache.node.admin.auth.caller import AdminCaller
from raftcache.node.admin.auth.table_updater import AuthChange
from raftcache.node.admin.auth.users import PasswordAction
from raftcache.node.admin.cluster import ClusterAdmin

PAGE_BYTES: Final = 16 << 10
"""The size at which a page of users, roles or tokens ends. That is some hundred users, and a millisecond of work."""

_PASSWORD_ACTIONS: Final = {
    auth_pb2.PASSWORD_ACTION_SET: PasswordAction.SET,
    auth_pb2.PASSWORD_ACTION_ADD: PasswordAction.ADD,
    auth_pb2.PASSWORD_ACTION_REMOVE_OLD: PasswordAction.REMOVE_OLD,
    auth_pb2.PASSWORD_ACTION_REMOVE_ALL: PasswordAction.REMOVE_ALL,
}

Entry = TypeVar("Entry", bound=Message)
Choice = TypeVar("Choice", bound=StrEnum)


class AuthService:
    """The handlers that switch access control on and off, and manage users, roles and API tokens."""

    def __init__(self, admin: ClusterAdmin, clock: Clock) -> None:
        self._admin = admin
        self._clock = clock

    async def who_am_i(self, _: auth_pb2.WhoAmIRequest, caller: AdminCaller) -> auth_pb2.WhoAmIResponse:
        """Returns the caller's user, sign-in method, roles and rights at this node."""
        permissions, table, method = caller.permissions(), caller.authorizer.table, caller.sign_in_method
        user, token_id = table.users.get(permissions.user), token_id_of(caller.login.secret)
        return auth_pb2.WhoAmIResponse(
            enabled=caller.authorizer.enabled,
            user=permissions.user,
            method=method,
            roles=user.roles if user else (),
            rights=_rights_message(permissions.rights),
            token=_token_message(token_id, table.tokens[token_id]) if method == "token" else None,
        )

    async def get_auth_status(self, _: auth_pb2.GetAuthStatusRequest) -> auth_pb2.GetAuthStatusResponse:
        """Returns a summary of access control, and whether each node enforces it with current users and roles."""
        metadata, nodes = await self._admin.auth.status()
        table, now_ms = metadata.auth, self._clock.wall_ms()
        response = auth_pb2.GetAuthStatusResponse(
            enabled=table.enabled,
            users=len(table.users),
            administrators=len(table.administrators()),
            roles=len(table.roles),
            tokens=sum(token.expires_ms > now_ms for token in table.tokens.values()),
        )
        newest = max([state.epoch for _, state in nodes if state], default=0)
        for entry, state in nodes:
            if state is None:
                response.nodes.add(node=entry.node, name=entry.name, alive=False)
                continue
            age = "behind" if state.table == "current" and state.epoch < newest else state.table
            response.nodes.append(
                to_message(
                    auth_pb2.NodeAuthStatus,
                    state,
                    omit=("would_refuse_peers",),
                    node=entry.node,
                    name=entry.name,
                    alive=True,
                    table=age,
                )
            )
        return response

    async def enable_auth(
        self, request: auth_pb2.EnableAuthRequest, caller: AdminCaller
    ) -> auth_pb2.EnableAuthResponse:
        """Switches access control on."""
        change = await self._admin.auth.enable(caller, force=request.force)
        return auth_pb2.EnableAuthResponse(change=_change_message(change))

    async def disable_auth(self, _: auth_pb2.DisableAuthRequest, caller: AdminCaller) -> auth_pb2.DisableAuthResponse:
        """Switches access control off."""
        return auth_pb2.DisableAuthResponse(change=_change_message(await self._admin.auth.disable(caller)))

    # --- Users --------------------------------------------------------------------------------------------------------

    async def add_user(self, request: auth_pb2.AddUserRequest, caller: AdminCaller) -> auth_pb2.AddUserResponse:
        change = await self._admin.users.add(
            caller,
            request.name,
            roles=tuple(request.roles),
            password=request.password,
            certificate_name=request.certificate_name,
        )
        return auth_pb2.AddUserResponse(change=_change_message(change))

    async def change_user(
        self, request: auth_pb2.ChangeUserRequest, caller: AdminCaller
    ) -> auth_pb2.ChangeUserResponse:
        change = await self._admin.users.change(
            caller,
            request.name,
            grant=tuple(request.grant_roles),
            revoke=tuple(request.revoke_roles),
            certificate_name=request.certificate_name if request.HasField("certificate_name") else None,
        )
        return auth_pb2.ChangeUserResponse(change=_change_message(change))

    async def change_password(
        self, request: auth_pb2.ChangePasswordRequest, caller: AdminCaller
    ) -> auth_pb2.ChangePasswordResponse:
        """Sets, adds or removes a password of a user. Raises: `InvalidRequest` for an unknown action."""
        action = _PASSWORD_ACTIONS.get(request.action)
        if action is None:
            raise unknown_enum_error("action", request.action)
        change = await self._admin.users.change_password(
            caller, request.user, action, password=request.password, current_password=request.current_password
        )
        return auth_pb2.ChangePasswordResponse(change=_change_message(change))

    async def delete_user(
        self, request: auth_pb2.DeleteUserRequest, caller: AdminCaller
    ) -> auth_pb2.DeleteUserResponse:
        """Deletes a user and its tokens."""
        return auth_pb2.DeleteUserResponse(change=_change_message(await self._admin.users.delete(caller, request.name)))

    async def delete_libraries(
        self, request: auth_pb2.DeleteLibrariesRequest, caller: AdminCaller
    ) -> auth_pb2.DeleteLibrariesResponse:
        change = await self._admin.libraries.delete(caller, request.user, frozenset(request.names))
        return auth_pb2.DeleteLibrariesResponse(change=_change_message(change))

    async def list_users(self, request: auth_pb2.ListUsersRequest) -> auth_pb2.ListUsersResponse:
        """Returns one page of all users, or the one that the request names, which must exist."""
        table, libraries = await self._admin.libraries.read_with_users()

        def message(name: str) -> auth_pb2.User:
            user = table.user(name)
            own = [auth_pb2.UserLibrary(name=each.name, size_bytes=each.size) for each in libraries.get(user.id, [])]
            return to_message(
                auth_pb2.User,
                user,
                omit=("id", "password_hashes"),
                name=name,
                passwords=len(user.password_hashes),
                libraries=own,
            )

        users, last = _page([request.name] if request.name else table.users, request.after, message)
        return auth_pb2.ListUsersResponse(users=users, next=last)

    # --- Roles --------------------------------------------------------------------------------------------------------

    async def create_role(
        self, request: auth_pb2.CreateRoleRequest, caller: AdminCaller
    ) -> auth_pb2.CreateRoleResponse:
        change = await self._admin.roles.create(caller, request.name, _to_role(request.rights))
        return auth_pb2.CreateRoleResponse(change=_change_message(change))

    async def change_role(
        self, request: auth_pb2.ChangeRoleRequest, caller: AdminCaller
    ) -> auth_pb2.ChangeRoleResponse:
        """Adds rights to a role, or removes them."""
        change = await self._admin.roles.change(
            caller, request.name, grant=_to_role(request.grant), revoke=_to_role(request.revoke)
        )
        return auth_pb2.ChangeRoleResponse(change=_change_message(change))

    async def delete_role(
        self, request: auth_pb2.DeleteRoleRequest, caller: AdminCaller
    ) -> auth_pb2.DeleteRoleResponse:
        """Deletes a role, and takes it from all its users."""
        return auth_pb2.DeleteRoleResponse(change=_change_message(await self._admin.roles.delete(caller, request.name)))

    async def list_roles(self, request: auth_pb2.ListRolesRequest) -> auth_pb2.ListRolesResponse:
        """Returns one page of all roles, or the one that the request names, which must exist."""
        table = await self._admin.auth_table.read()

        def message(name: str) -> auth_pb2.Role:
            return auth_pb2.Role(name=name, rights=_rights_message(table.role(name)), builtin=name in BUILTIN_ROLES)

        roles, last = _page([request.name] if request.name else [*BUILTIN_ROLES, *table.roles], request.after, message)
        return auth_pb2.ListRolesResponse(roles=roles, next=last)

    # --- Tokens -------------------------------------------------------------------------------------------------------

    async def create_token(
        self, request: auth_pb2.CreateTokenRequest, caller: AdminCaller
    ) -> auth_pb2.CreateTokenResponse:
        """Creates an API token, and returns it with its secret, which cannot be retrieved later."""
        change, token, secret = await self._admin.tokens.create(
            caller,
            request.user,
            lifetime_ms=request.lifetime_ms,
            description=request.description,
            secret=request.secret,
        )
        return auth_pb2.CreateTokenResponse(
            change=_change_message(change), token=_token_message(token_id_of(secret), token), secret=secret
        )

    async def revoke_token(
        self, request: auth_pb2.RevokeTokenRequest, caller: AdminCaller
    ) -> auth_pb2.RevokeTokenResponse:
        return auth_pb2.RevokeTokenResponse(change=_change_message(await self._admin.tokens.revoke(caller, request.id)))

    async def list_tokens(
        self, request: auth_pb2.ListTokensRequest, caller: AdminCaller
    ) -> auth_pb2.ListTokensResponse:
        """Returns one page of the tokens of one user or of all. Only an administrator sees those of others."""
        table = await self._admin.auth_table.read()
        user = request.user if caller.has(Privilege.ADMIN) else caller.verified_user
        if user:
            table.user(user)
        ids = [token_id for token_id, token in table.tokens.items() if user in ("", token.user)]
        tokens, last = _page(ids, request.after, lambda token_id: _token_message(token_id, table.tokens[token_id]))
        return auth_pb2.ListTokensResponse(tokens=tokens, next=last)


def _page(names: Iterable[str], after: str, message: Callable[[str], Entry]) -> tuple[list[Entry], str]:
    """Returns the page of a listing beyond the cursor `after`, and the next cursor, which is "" at the end."""
    ordered = sorted(names)
    entries: list[Entry] = []
    size = 0
    for name in ordered[bisect_right(ordered, after) if after else 0 :]:
        entries.append(message(name))
        size += entries[-1].ByteSize() + 16
        if size >= PAGE_BYTES and name != ordered[-1]:
            return entries, name
    return entries, ""


def _change_message(change: AuthChange) -> auth_pb2.AuthChange:
    return to_message(auth_pb2.AuthChange, change)


def _token_message(token_id: str, token: Token) -> auth_pb2.Token:
    """Converts what is stored of a token, except its hash, into its protobuf message."""
    return to_message(auth_pb2.Token, token, omit=("digest", "password_id"), id=token_id)


def _rights_message(role: Role) -> auth_pb2.Rights:
    keys = [to_message(auth_pb2.KeyGrant, grant) for grant in role.keys]
    channels = [to_message(auth_pb2.ChannelGrant, grant) for grant in role.channels]
    return to_message(auth_pb2.Rights, role, keys=keys, channels=channels)


def _to_role(rights: auth_pb2.Rights) -> Role:
    """Converts protobuf rights into a `Role`. Raises: `InvalidRequest` for an unknown access or privilege."""
    keys = [from_message(KeyGrant, each, access=_to_choice(Access, each.access)) for each in rights.keys]
    channels = [from_message(ChannelGrant, each, access=_to_choice(Access, each.access)) for each in rights.channels]
    privileges = dict.fromkeys(_to_choice(Privilege, each) for each in rights.privileges)
    return from_message(Role, rights, keys=tuple(keys), channels=tuple(channels), privileges=tuple(privileges))


def _to_choice(choices: type[Choice], text: str) -> Choice:
    """Returns the member of the enumeration `choices` whose value is `text`. Raises: `InvalidRequest` if none is."""
    try:
        return choices(text)
    except ValueError:
        field = choices.__name__.lower()
        raise InvalidRequest(f"the {field} must be one of {', '.join(choices)}", metadata={"field": field}) from None
