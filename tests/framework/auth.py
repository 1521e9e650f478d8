"""Builds users, roles and logins for tests, without the cost of real password hashes."""

from collections.abc import Callable
from dataclasses import replace

from raftcache.auth.audit import AuditLog
from raftcache.auth.authorizer import Authorizer
from raftcache.auth.hashing import hash_password, new_token, token_digest, token_id_of
from raftcache.auth.login import Login
from raftcache.auth.password_verifier import PasswordVerifier
from raftcache.auth.roles import Access, ChannelGrant, KeyGrant, Role
from raftcache.auth.table import AuthTable, Token
from raftcache.clock import Clock, SystemClock

ADDRESS = "192.0.2.1:40000"
FAR_FUTURE_MS = 1 << 50


def password_of(user: str) -> bytes:
    """Returns the password that `AuthBench.add_user` gives to `user`."""
    return f"password of {user}".encode()


def cheap_hash(password: bytes) -> str:
    """Returns a real Argon2 hash that takes microseconds to check."""
    return hash_password(password, memory_kib=8)


def prefix_role(prefix: bytes, *accesses: Access, namespace: str = "*") -> Role:
    """Returns a role with the given accesses, by default read and write, to the keys and channels with `prefix`."""
    accesses = accesses or (Access.READ, Access.WRITE)
    return Role(
        tuple(KeyGrant(access, namespace, prefix) for access in accesses),
        tuple(ChannelGrant(access, prefix) for access in accesses if access in (Access.READ, Access.WRITE)),
    )


class ManualHashScheduler:
    """A `HashScheduler` whose timers and hashing wait until the test calls `run`."""

    def __init__(self) -> None:
        self.pending: list[Callable[[], None]] = []
        self.delays_ns: list[int] = []
        self.hashed = 0

    def call_later(self, delay_ns: int, callback: Callable[[], None]) -> None:
        self.delays_ns.append(delay_ns)
        self.pending.append(callback)

    def run_in_thread(self, work: Callable[[], str], done: Callable[[str | None], None]) -> None:
        self.hashed += 1
        self.pending.append(lambda: done(work()))

    def run(self) -> None:
        """Fires all timers and does all hashing, including what they start."""
        while self.pending:
            self.pending.pop(0)()


class AuthBench:
    """An `Authorizer` with access control on and the administrator `root`, and the means to change its table."""

    def __init__(self, clock: Clock | None = None, *, enabled: bool = True) -> None:
        clock = clock or SystemClock()
        self.scheduler = ManualHashScheduler()
        self.audit_lines: list[str] = []
        self.authorizer = Authorizer(
            clock,
            PasswordVerifier(clock, self.scheduler),
            AuditLog(lambda _, line: self.audit_lines.append(line), clock),
        )
        self.tokens: dict[str, bytes] = {}
        """A token of each user, by name."""
        self.add_user("root", "admin")
        self.change(lambda table: table.with_enabled(enabled))

    def change(self, change: Callable[[AuthTable], AuthTable]) -> None:
        """Changes the table, and lets the authorizer tell its subscribers."""
        self.authorizer.set_table(change(self.authorizer.table), self.authorizer.state)
        self.authorizer.tick()

    def await_users(self) -> None:
        """Switches access control off, and puts off the check of credentials until the next `change`."""
        self.authorizer.set_table(self.authorizer.table.with_enabled(False), awaits_users=True)
        self.authorizer.tick()

    def add_user(self, name: str, *roles: str | Role, expires_ms: int = FAR_FUTURE_MS) -> Login:
        """Adds a user with a password, a token and the given roles, and returns a login by that token."""
        hashed, token = cheap_hash(password_of(name)), new_token()
        self.tokens[name] = token
        stored = Token(name, token_digest(token), 0, expires_ms)
        self.change(
            lambda table: table.with_new_user(name, password_hash=hashed).with_token(token_id_of(token), stored)
        )
        self.set_roles(name, *roles)
        return Login(ADDRESS, secret=token)

    def set_roles(self, name: str, *roles: str | Role) -> None:
        """Replaces the user's roles. A `Role` is defined under a name of its own."""
        table, names = self.authorizer.table, []
        for number, role in enumerate(roles):
            names.append(role if isinstance(role, str) else f"{name}-{number}")
            table = table if isinstance(role, str) else table.with_role(names[-1], role)
        self.change(lambda _: table.with_changed_user(name, replace(table.user(name), roles=tuple(names))))
