"""Translates the users of Redis' ACL LIST into the rights of raftcache's roles.

Redis allows single commands on glob patterns, and a role allows reading or writing on prefixes. A pattern that is no
prefix is left out. Allowing one command of a kind grants the whole kind. A caveat reports each such difference.

The hashes of passwords are dropped while a line is parsed, and a rule that is not understood is never quoted.
"""

import re
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field

from raftcache.auth.roles import PREFIX_BYTES_MAX, Access, ChannelGrant, KeyGrant, Privilege, Role
from raftcache.migration.databases import is_database
from raftcache.toolkit.output import join_names, printable

ALL_DATABASES = "redis-*"

Categories = Callable[[bytes], frozenset[bytes]]
"""Returns the commands of an ACL category, with subcommands in the form `xgroup|create`."""

_WITHOUT_EFFECT = {b"off", b"resetchannels", b"sanitize-payload", b"skip-sanitize-payload", b"alldbs"}
_FLUSHES = frozenset({b"flushall", b"flushdb", b"swapdb"})
_SCRIPT_CALLS = frozenset({b"eval", b"eval_ro", b"evalsha", b"evalsha_ro", b"fcall", b"fcall_ro"})
_CHANNEL_COMMANDS = {
    Access.READ: frozenset({b"subscribe", b"psubscribe", b"ssubscribe"}),
    Access.WRITE: frozenset({b"publish", b"spublish"}),
}


@dataclass(slots=True)
class Selector:
    """One set of rules of a user. Redis runs a command if any one set allows it, with all its keys and channels."""

    commands: list[bytes] = field(default_factory=list)
    """Rules such as `+@read` and `-keys`, of which the last that matches counts."""
    keys: list[tuple[Access, bytes]] = field(default_factory=list)
    channels: list[bytes] = field(default_factory=list)
    databases: list[int] | None = None
    """The databases to which Valkey restricts the set, or None."""

    def allowed(self, names: Iterable[bytes], categories: Categories) -> frozenset[bytes]:
        """Returns those of the commands `names` that the rules allow."""
        candidates, found = frozenset(names), frozenset[bytes]()
        for rule in self.commands:
            name = rule[1:]
            if name.startswith(b"@"):
                matching = candidates if name == b"@all" else candidates & categories(name[1:])
            else:
                matching = frozenset(each for each in candidates if name in (each, each.partition(b"|")[0]))
            found = found | matching if rule.startswith(b"+") else found - matching
        return found


@dataclass(slots=True)
class AclUser:
    """A user of Redis, without its passwords."""

    name: bytes
    is_on: bool = False
    has_password: bool = False
    is_open: bool = False
    """Whether the user needs no password (`nopass`)."""
    has_unknown_rules: bool = False
    selectors: list[Selector] = field(default_factory=lambda: [Selector()])


def parse_user(line: bytes) -> AclUser:
    """Parses a line `user NAME RULE...` of ACL LIST. Neither names nor patterns can contain spaces."""
    _, name, *rules = line.split(b" ")
    user = AclUser(name)
    for rule in filter(None, rules):
        if rule.startswith(b"("):
            user.selectors.append(Selector())
        if rule == b"on":
            user.is_on = True
        elif rule == b"nopass":
            user.is_open = True
        elif rule.startswith((b"#", b">")):
            user.has_password = True
        elif not _add_rule(user.selectors[-1], rule.removeprefix(b"(")):
            user.has_unknown_rules = True
    return user


def _add_rule(selector: Selector, rule: bytes) -> bool:
    """Adds `rule` to `selector`, and returns whether it is understood."""
    if rule.startswith((b"+", b"-")):
        # The rules on commands come last, so the parenthesis that closes a selector never follows a pattern.
        selector.commands.append(rule.removesuffix(b")").lower())
    elif keys := re.fullmatch(rb"(?s)(?:%([RW]+))?~(.*)", rule):
        accesses = ((b"R", Access.READ), (b"W", Access.WRITE))
        selector.keys += [(access, keys[2]) for letter, access in accesses if letter in (keys[1] or b"RW")]
    elif rule.startswith(b"&"):
        selector.channels.append(rule[1:])
    elif re.fullmatch(rb"resetdbs|db=[0-9,]*", rule):
        selector.databases = [int(each) for each in re.findall(rb"[0-9]+", rule)]
    else:
        return rule in _WITHOUT_EFFECT
    return True


def is_text_prefix(prefix: bytes) -> bool:
    """Returns whether a command line can show `prefix` as it is."""
    return printable(prefix).encode() == prefix and not prefix.endswith(b"*")


class Translation:
    """The role that comes nearest to the rules of a Redis user."""

    def __init__(self, user: AclUser, categories: Categories, supported: frozenset[bytes] | None) -> None:
        """`supported` has the commands of raftcache, if they are known. No caveat mentions any other command."""
        self.role = Role()
        self.caveats: list[str] = []
        """How the role differs from the rules."""
        self.may_administer = False
        """Whether the rules allow commands such as CONFIG SET, which the role never does."""
        self._categories = categories
        self._supported = supported
        self._also_allowed = set[bytes]()
        for selector in user.selectors:
            self._add_keys(selector)
            self._add_channels(selector)
            if selector.allowed(_SCRIPT_CALLS, categories):
                self._grants(selector, categories(b"scripting"))
                self.role = self.role.plus(Role(privileges=(Privilege.SCRIPTS,)))
            self.may_administer |= bool(selector.allowed([b"config|set"], categories))
        if self._also_allowed:
            names = sorted(printable(each.upper().replace(b"|", b" ")) for each in self._also_allowed)
            self._warn(f"wider than in Redis: a role cannot deny single commands, so it allows {join_names(names)}")
        if len(user.selectors) > 1:
            self._warn("wider than in Redis: one command may combine the keys of different selectors")
        if user.has_unknown_rules:
            self._warn("may be wider or narrower than in Redis: ACL LIST shows rules that this check does not know")

    def _add_keys(self, selector: Selector) -> None:
        categories, namespaces = self._categories, self._namespaces(selector)
        other = _FLUSHES | categories(b"scripting")
        prefixes = {Access.READ: list[bytes](), Access.WRITE: list[bytes]()}
        for access, found in prefixes.items():
            patterns = [pattern for each, pattern in selector.keys if each is access]
            commands = categories(access.encode()) - other
            if selector.allowed(commands, categories) and (translated := self._prefixes(patterns, "key")):
                found += translated
                self._grants(selector, commands)
        if any(not each.startswith(tuple(prefixes[Access.READ])) for each in prefixes[Access.WRITE]):
            self._warn("without --read, a key allows only plain writes such as SET and DEL, and not LPUSH or INCR")
        if b"" in prefixes[Access.WRITE]:
            prefixes[Access.FLUSH] = [b""] * self._grants(selector, _FLUSHES)
        elif selector.allowed(_FLUSHES, categories):
            self._warn("FLUSHDB, FLUSHALL and SWAPDB will be denied, because they need the right to write all keys")
        grants = [
            KeyGrant(access, name, each) for access in prefixes for each in prefixes[access] for name in namespaces
        ]
        self.role = self.role.plus(Role(keys=tuple(grants)))

    def _add_channels(self, selector: Selector) -> None:
        for access, commands in _CHANNEL_COMMANDS.items():
            if selector.allowed(commands, self._categories) and (found := self._prefixes(selector.channels, "channel")):
                self._grants(selector, commands)
                self.role = self.role.plus(Role(channels=tuple(ChannelGrant(access, each) for each in found)))

    def _namespaces(self, selector: Selector) -> list[str]:
        """Returns the namespaces of the databases that the rules let a client reach."""
        numbers = selector.databases
        if not selector.allowed([b"select"], self._categories):
            reachable = [each for each in range(1, 16) if selector.allowed([b"select|%d" % each], self._categories)]
            numbers = [each for each in (0, *reachable) if numbers is None or each in numbers]
        return [ALL_DATABASES] if numbers is None else list(filter(is_database, (f"redis-{each}" for each in numbers)))

    def _grants(self, selector: Selector, commands: frozenset[bytes]) -> bool:
        """Returns whether the rules allow any of `commands`, which a role allows together, and records the others."""
        allowed = selector.allowed(commands, self._categories)
        if allowed:
            self._also_allowed |= (commands - allowed) & (self._supported or commands)
        return bool(allowed)

    def _prefixes(self, patterns: list[bytes], kind: str) -> list[bytes]:
        """Returns the prefixes of those `patterns` that match exactly the names with some prefix."""
        found = []
        for pattern in patterns:
            parts = re.fullmatch(rb"(?s)((?:[^*?\[\\]|\\.)*)(.*)", pattern)
            assert parts is not None, "the second group matches anything"
            prefix, shown = re.sub(rb"(?s)\\(.)", rb"\1", parts[1]), printable(pattern[:200])
            if set(parts[2]) != set(b"*"):
                self._warn(f"left out the {kind} pattern {shown}: a role takes only prefixes, and any would be wider")
            elif len(prefix) > PREFIX_BYTES_MAX or (kind == "channel" and not is_text_prefix(prefix)):
                self._warn(f"left out the {kind} pattern {shown}: `raftcache auth role` does not accept this prefix")
            else:
                found.append(prefix)
        return found

    def _warn(self, caveat: str) -> None:
        if caveat not in self.caveats:
            self.caveats.append(caveat)
