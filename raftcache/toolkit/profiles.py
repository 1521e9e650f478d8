"""The file in which `raftcache auth login` saves clusters and credentials: `$XDG_CONFIG_HOME/raftcache/profiles.json`.

Rules of this file:
- Only its owner may read or write the file. One that is open to others is refused, as ssh refuses such a key.
- The file is replaced as a whole, so a reader never sees half of a change.
"""

import json
import os
from dataclasses import asdict, dataclass, field
from pathlib import Path

from raftcache.formats.text import read_text
from raftcache.toolkit.exits import CliError, ExitCode


@dataclass(frozen=True, slots=True, kw_only=True)
class Profile:
    """A cluster that `raftcache auth login` has saved: its addresses, its TLS files and the user's credentials."""

    endpoints: list[str]
    namespace: str = ""
    """The namespace of commands that name none; empty for the default namespace."""
    tls: dict[str, str] | None = None
    """The absolute paths of the PEM files `ca`, `cert` and `key`, as far as they are given, or None without TLS."""
    allow_plaintext: bool = False
    user: str = ""
    """The name of the user who has signed in, or empty if that is unknown."""
    password: str = field(default="", repr=False)
    token: str = field(default="", repr=False)
    token_id: str = ""
    """The id of `token` if `login` has created it, so that `logout` revokes it; otherwise empty."""
    expires_ms: int = 0
    """The time at which `token` expires, in milliseconds since 1970, or 0 if that is unknown."""


@dataclass(slots=True)
class Profiles:
    """All saved profiles by name, and the name of the one that commands use by default, which is empty if none is."""

    by_name: dict[str, Profile] = field(default_factory=dict)
    current: str = ""

    def require(self, name: str) -> Profile:
        """Returns the profile `name`. Raises: `CliError` if there is none."""
        if name not in self.by_name:
            hint = "`raftcache auth profile list` shows the profiles, and `raftcache auth login` saves one"
            raise CliError(f"there is no profile {name!r}", code=ExitCode.NOT_FOUND, hint=hint)
        return self.by_name[name]

    def name_for(self, endpoints: tuple[str, ...]) -> str:
        """Returns the current profile if it lists all `endpoints`, else the only one that does, or else ""."""
        names = [name for name, profile in self.by_name.items() if set(endpoints) <= set(profile.endpoints)]
        return self.current if self.current in names else names[0] if len(names) == 1 else ""


def profiles_path() -> Path:
    """Returns the path of the file with the profiles, which need not exist."""
    home = os.environ.get("XDG_CONFIG_HOME", "")
    return Path(home if os.path.isabs(home) else os.path.expanduser("~/.config"), "raftcache", "profiles.json")


def load_profiles() -> Profiles:
    """Returns the saved profiles. Raises: `CliError` if their file is damaged, or open to other users;
    `ConfigError` if it is not UTF-8.
    """
    path = profiles_path()
    # This is also false if the home directory is missing or closed, as for the user of a service.
    if not os.path.isabs(path) or not os.path.exists(path):
        return Profiles()
    try:
        if os.name == "posix" and path.stat().st_mode & 0o077:
            raise CliError(f"{path} contains credentials, but other users can access it", hint=f"chmod 600 {path}")
        document = json.loads(read_text(path))
        return Profiles({name: Profile(**each) for name, each in document["profiles"].items()}, document["current"])
    except OSError as error:
        problem = f"cannot be read: {error.strerror}"
    except json.JSONDecodeError as error:
        problem = f"is damaged: line {error.lineno} is not valid JSON"
    except (ValueError, TypeError, KeyError, AttributeError):
        problem = "is damaged"
    # Raised here, so that it is not chained to the parser's error, which holds the file's content.
    raise CliError(f"{path} {problem}", hint="repair or delete it, and run `raftcache auth login` again")


def save_profiles(profiles: Profiles) -> None:
    """Replaces the saved profiles, in a file that only its owner may read. Raises: `CliError` if that fails."""
    import tempfile

    path = profiles_path()
    document = {"current": profiles.current, "profiles": {name: asdict(p) for name, p in profiles.by_name.items()}}
    try:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=path.parent) as private:
            draft = Path(private, path.name)
            with open(os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w") as file:
                print(json.dumps(document, indent=2), file=file, flush=True)
                os.fsync(file.fileno())
            draft.replace(path)
    except OSError as error:
        raise CliError(f"{path} cannot be written: {error.strerror}") from error
