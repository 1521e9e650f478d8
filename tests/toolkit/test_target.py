"""Which cluster a command talks to, and which credentials it sends there."""

import json
import stat
from pathlib import Path

import click
import pytest
from click.testing import CliRunner

from raftcache import Tls
from raftcache.toolkit import dev_state
from raftcache.toolkit.exits import CliError, ExitCode
from raftcache.toolkit.options import Target, keys_options
from raftcache.toolkit.profiles import Profile, Profiles, load_profiles, profiles_path, save_profiles
from tests.framework.cli.shell import Run

PROD = Profile(endpoints=["a:1", "b:1"], namespace="pages", tls={"ca": "/ca.pem"}, user="ada", token="hunter2")
STAGING = Profile(endpoints=["s:1"], allow_plaintext=True, user="bob", token="staging")


@pytest.fixture(autouse=True)
def _profiles(state_home: Path) -> None:
    del state_home
    save_profiles(Profiles({"prod": PROD, "staging": STAGING}, "prod"))


def target_of(*arguments: str, **environ: str) -> Target:
    """Returns the target of a command with these arguments, and these variables after `RAFTCACHE_`."""
    command = click.command("command")(keys_options(lambda target: target))
    variables = {f"RAFTCACHE_{name}": value for name, value in environ.items()}
    result = CliRunner().invoke(command, arguments, env=variables, standalone_mode=False, catch_exceptions=False)
    found: Target = result.return_value
    return found


def sent(*arguments: str, **environ: str) -> tuple[str, str]:
    """Returns the endpoints of such a command, and the token that it sends, or empty."""
    found = target_of(*arguments, **environ)
    return ",".join(found.endpoints), found.credentials.header().removeprefix("Bearer ")


def test_the_current_profile_is_the_default() -> None:
    """A command without options gets the profile's addresses, TLS files, namespace and token."""
    assert ("a:1,b:1", "hunter2") == sent()
    assert (Tls("/ca.pem"), "pages") == (target_of().tls, target_of().namespace)
    assert "other" == target_of("--namespace", "other").namespace
    assert "hunter2" not in repr(target_of()) + repr(load_profiles())


def test_a_profiles_token_goes_only_to_its_endpoints() -> None:
    """One foreign address among the endpoints keeps the token, and the profile's TLS files, from being used."""
    assert ("b:1", "hunter2") == sent("--endpoints", "b:1")
    assert ("s:1", "staging") == sent("--endpoints", "s:1")
    assert ("a:1,x:1", "") == sent("--endpoints", "a:1,x:1")
    assert ("x:1", "") == sent(ENDPOINTS="x:1", PROFILE="prod") == sent("--endpoints", "x:1", PROFILE="prod")
    assert target_of("--endpoints", "x:1").tls is None
    with pytest.raises(click.UsageError, match="does not list"):
        sent("--profile", "prod", "--endpoints", "x:1")


def test_the_command_line_overrides_the_environment_and_that_the_profile(tmp_path: Path) -> None:
    """Credentials and clusters are chosen in this order, and a typed certificate is not overruled by a saved token."""
    (file := tmp_path / "token").write_text("typed\n")
    assert ("a:1,b:1", "exported") == sent(TOKEN="exported")
    assert ("a:1,b:1", "typed") == sent("--token-file", str(file), TOKEN="exported")
    assert ("s:1", "staging") == sent(PROFILE="staging") == sent("--profile", "staging", ENDPOINTS="x:1", TOKEN="x")
    assert ("y:1", "") == sent("--endpoints", "y:1", ENDPOINTS="x:1", TOKEN="x")
    assert ("a:1,b:1", "") == sent("--tls-cert", "me.pem", "--tls-key", "me.key")
    with pytest.raises(click.UsageError, match="no terminal"):
        sent("--user", "eve", TOKEN="exported")


def test_a_development_cluster_hides_the_current_profile(monkeypatch: pytest.MonkeyPatch) -> None:
    """Commands that are meant for a development cluster do not reach production when its nodes have died."""
    monkeypatch.setattr(dev_state, "all_tags", lambda: ["default"])
    assert ("127.0.0.1:7400", "") == sent()
    assert ("a:1,b:1", "hunter2") == sent("--profile", "prod")


@pytest.mark.parametrize(
    ("arguments", "advice"),
    [
        (("--endpoints", "raftcache://ada:hunter2@localhost"), "RAFTCACHE_ENDPOINTS"),
        (("--endpoints=rct_1_hunter2@localhost",), "process list"),
        (("--user", "ada:hunter2"), "only the name"),
        (("--token-file", "rct_1_hunter2"), "cannot be read"),
        (("--endpoints", "x:1", "--token-file", "FILE"), "--allow-plaintext"),
    ],
)
def test_a_secret_in_the_wrong_place_is_refused_and_not_repeated(
    run: Run, arguments: tuple[str, ...], advice: str, tmp_path: Path
) -> None:
    """Commands on keys and on the cluster say what to do instead, before they connect."""
    (file := tmp_path / "token").write_text("hunter2")
    for command in (("get", "k"), ("status",)):
        result = run(*(str(file) if each == "FILE" else each for each in arguments), *command)
        assert (ExitCode.USAGE, True, False) == (result.exit_code, advice in result.output, "hunter2" in result.output)


def test_a_url_in_the_environment_may_hold_a_secret() -> None:
    """The URL gives the token, the namespace and TLS."""
    found = target_of(ENDPOINTS="raftcache://rct_1_x@n1/pages?tls=true")
    assert ("Bearer rct_1_x", "pages", Tls()) == (found.credentials.header(), found.namespace, found.tls)


def test_the_file_of_profiles_is_private() -> None:
    """It is written for its owner alone, refused once others may read it, and not quoted when it is damaged."""
    path = profiles_path()
    assert [0o700, 0o600] == [stat.S_IMODE(each.stat().st_mode) for each in (path.parent, path)]
    assert [path] == list(path.parent.iterdir())
    path.write_text('{"token": "hunter2"')
    with pytest.raises(CliError, match="is damaged") as raised:
        load_profiles()
    assert raised.value.__context__ is None
    path.chmod(0o640)
    with pytest.raises(CliError, match="other users"):
        load_profiles()


def test_profiles_are_listed_selected_and_deleted(run: Run) -> None:
    """No output holds a secret, and a token that the user supplied is forgotten without a call to its cluster."""
    assert "hunter2" not in run("auth", "profile", "list").output + run("auth", "profile", "list", "-o", "json").output
    assert ExitCode.NOT_FOUND == run("auth", "profile", "use", "typo").exit_code
    run("auth", "profile", "use", "staging")
    assert ("s:1", "staging") == sent()
    assert (0, ("s:1", "")) == (run("auth", "logout").exit_code, sent())
    run("auth", "profile", "delete", "staging")
    listed = json.loads(run("auth", "profile", "list", "-o", "json").stdout)["profiles"]
    assert [("prod", False, "token")] == [(each["name"], each["current"], each["secret"]) for each in listed]


def test_logout_forgets_a_token_that_it_cannot_revoke(run: Run) -> None:
    """The exit code and the hint say that the token is still valid."""
    gone = Profile(endpoints=["127.0.0.1:1"], token="hunter2", token_id="abc", expires_ms=1)
    save_profiles(Profiles({"gone": gone}, "gone"))
    result = run("auth", "logout", "--timeout", "100ms")
    assert (ExitCode.UNAVAILABLE, True) == (result.exit_code, "raftcache auth token revoke abc" in result.output)
    assert "hunter2" not in profiles_path().read_text()
