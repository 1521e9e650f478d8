"""`raftcache auth`, `user`, `role`, `token` and `init --admin`, against nodes in this process."""

import json
import shlex
from collections.abc import Callable
from functools import partialmethod
from pathlib import Path
from typing import Any

import pytest

from raftcache.auth.hashing import new_token
from raftcache.auth.roles import Access, ChannelGrant, KeyGrant, Privilege, Role
from raftcache.catalog.libraries import SHARED, Library
from raftcache.gateway.grpc.admin import auth
from raftcache.toolkit import target
from raftcache.toolkit.exits import ExitCode
from tests.framework.auth import password_of
from tests.framework.cli.shell import Run
from tests.framework.nodes.auth_cluster import AuthCluster

Command = Callable[..., Any]


@pytest.fixture
def cluster(run: Run, monkeypatch: pytest.MonkeyPatch) -> AuthCluster:
    """One node with access control on, at which commands sign in as `root`."""
    cluster = AuthCluster(monkeypatch, 1)
    cluster.serve_commands()
    cluster.enable()
    monkeypatch.setenv("RAFTCACHE_USER", "root")
    monkeypatch.setenv("RAFTCACHE_PASSWORD", password_of("root").decode())
    return cluster


@pytest.fixture
def command(run: Run) -> Command:
    """Runs a command line, asserts its exit code, and returns the result."""

    def command_(line: str, code: ExitCode = ExitCode.OK, **options: Any) -> Any:
        result = run(*shlex.split(line), **options)
        assert code == result.exit_code, (result.output, result.exception)
        return result

    return command_


def as_user(name: str, password: str) -> dict[str, str]:
    return {"RAFTCACHE_USER": name, "RAFTCACHE_PASSWORD": password.strip()}


@pytest.mark.slow
def test_one_line_grants_keys_channels_and_scripts(command: Command, cluster: AuthCluster) -> None:
    """The options become grants, also with a prefix that is not text, and tables and JSON show them."""
    command("auth role create shop --read --write --db 2 --prefix shop: --channels news --scripts --cache")
    command("auth role grant shop --read --namespace 'logs-*' --prefix-b64 Yf8= --subscribe '*'")
    command("auth role revoke shop --publish news")
    read, write = Access.READ, Access.WRITE
    keys = (
        KeyGrant(read, "redis-2", b"shop:"),
        KeyGrant(write, "redis-2", b"shop:"),
        KeyGrant(read, "logs-*", b"a\xff"),
    )
    assert (
        Role(keys, (ChannelGrant(read, b"news"), ChannelGrant(read)), (Privilege.SCRIPTS, Privilege.CACHE))
        == cluster.table.roles["shop"]
    )
    assert {"b64": "Yf8="} == json.loads(command("auth role show shop -o json").stdout)["keys"][2]["prefix"]
    rows = [line.split() for line in command("auth role list").stdout.splitlines()]
    assert ["shop", "read,write", "namespace", "redis-2", "shop:"] in rows
    command("auth user add web --role shop --no-password")
    assert r"a\xff" in command("auth user show web").stdout
    command("auth role delete shop")
    assert [] == json.loads(command("auth user show web -o json").stdout)["roles"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("line", "advice"),
    [
        ("auth role create r --read --prefix a", "--namespace default"),
        ("auth role create r --db 0", "--read, --write, --flush or --admin"),
        ("auth role create r --read --db 0 --prefix ''", "empty"),
        ("auth role create r --read --db 0 --prefix-b64 ''", "empty"),
        ("auth role create r --read --db 0 --prefix 'a:*'", "not a pattern"),
        ("auth role grant r", "specify a permission"),
        ("auth user add ada", "--password-stdin"),
        ("auth user add ada --password-stdin", "8 to 1024 bytes"),
        ("auth user add ada --generate-password --endpoints 192.0.2.1:7400", "unencrypted"),
        ("auth token create ada --endpoints 192.0.2.1:7400", "unencrypted"),
        ("init n1:7401 --admin ada --password-stdin --endpoints 192.0.2.1:7400", "unencrypted"),
        ("auth token create ada --expires 30", "needs a unit"),
        ("get key --password secret", "process list"),
        ("put key value --token secret", "process list"),
        ("auth user list --user ada", "no password was given"),
    ],
)
def test_mistake_is_refused_before_anything_is_sent(command: Command, line: str, advice: str) -> None:
    """A command that would grant too much, or expose a secret, ends with advice and without a cluster."""
    assert advice in command(line, ExitCode.USAGE, input="").stderr


def test_grant_on_a_namespace_that_does_not_exist_is_made_with_a_warning(
    command: Command, cluster: AuthCluster
) -> None:
    """A mistyped name and a database number get a warning; patterns and databases that are not in use yet get none."""
    command("namespace create pages")
    assert (
        "" == command("auth role create r --read --namespace pages --namespace default --namespace 'a*' --db 3").stderr
    )
    assert "no namespace 'defualt'" in command("auth role create typo --read --namespace defualt").stderr
    (warning,) = json.loads(command("auth role grant r --read --write --namespace 0 -o json").stdout)["warnings"]
    assert "--db 0" in warning
    assert KeyGrant(Access.WRITE, "0") in cluster.table.roles["r"].keys


def test_failed_sign_in_names_the_way_back_in(command: Command, cluster: AuthCluster) -> None:
    """A wrong password leads to the node's admin token, and another node's admin token to the right node."""
    assert "admin.token" in command("auth user list", ExitCode.PERMISSION, env=as_user("root", "forgotten")).stderr
    elsewhere = {"RAFTCACHE_TOKEN": new_token("node").decode(), "RAFTCACHE_USER": None, "RAFTCACHE_PASSWORD": None}
    assert "only on the node that wrote it" in command("auth user list", ExitCode.PERMISSION, env=elsewhere).stderr


def test_init_without_credentials_does_not_advise_to_log_in(command: Command, monkeypatch: pytest.MonkeyPatch) -> None:
    """A fresh node with `auth.required` has no users, so the advice names the two tokens that it accepts."""
    monkeypatch.setattr(AuthCluster, "attach", partialmethod(AuthCluster.attach, required=True))
    cluster = AuthCluster(monkeypatch, 1, init=False)
    cluster.serve_commands()
    line = f"init {cluster.nodes[1].address} --admin ada --password-stdin"
    said = command(line, ExitCode.PERMISSION, input="ada's password").stderr
    assert [True, True, False] == [
        words in said for words in ("admin.token", "bootstrap_token_file", "raftcache auth login")
    ]


def test_config_check_lists_all_that_a_public_port_lacks(command: Command) -> None:
    """One run names the advertised address, TLS and `auth.required`, so that they need not be found one by one."""
    said = command("config check --set listen.client=0.0.0.0:7400", ExitCode.FAILURE).stderr
    assert [] == [name for name in ("listen.advertise", "tls.cert", "auth.required") if name not in said]


def test_generated_password_is_printed_alone_and_rotated(command: Command, cluster: AuthCluster) -> None:
    """Standard output holds only the password, and the old one works until it is removed."""
    old = command("auth user add web --role readonly --generate-password").stdout
    new = json.loads(command("auth user password web --add --generate-password -o json").stdout)["password"]
    assert "web, authenticated by password; roles: readonly" in command("auth whoami", env=as_user("web", old)).stdout
    command("auth user password web --remove-old")
    command("auth whoami", ExitCode.PERMISSION, env=as_user("web", old))
    command("auth user password --password-stdin", env=as_user("web", new), input="chosen by web\n")
    command("auth user list", ExitCode.PERMISSION, env=as_user("web", "chosen by web"))
    command("auth whoami", env=as_user("web", "chosen by web"))


@pytest.mark.slow
def test_token_is_shown_once(
    command: Command, cluster: AuthCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It signs in, its holder is asked for the current password to set another, and lists show only its id."""
    cluster.add_user("web", "readonly")
    token = command("auth token create web --expires 1h --description shop").stdout.strip()
    (listed,) = json.loads(command("auth token list web -o json").stdout)["tokens"]
    assert (token.split("_")[1], "shop") == (listed["id"], listed["description"])
    assert token not in command("auth token list").output + command("auth user show web").output
    with_token = {"RAFTCACHE_TOKEN": token, "RAFTCACHE_USER": None, "RAFTCACHE_PASSWORD": None}
    monkeypatch.setattr(target, "has_terminal", lambda: True)
    typed = command("auth user password", env=with_token, input="password of web\nthe next one\nthe next one\n")
    assert ("Current password of web" in typed.stderr, "next one" in typed.output) == (True, False)
    command(f"auth token revoke {listed['id']}")
    command("auth whoami", ExitCode.PERMISSION, env=with_token)


def test_lists_fetch_all_pages(command: Command, cluster: AuthCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """With one entry on each page, the command still shows all."""
    monkeypatch.setattr(auth, "PAGE_BYTES", 1)
    command("auth user add web --certificate web.example")
    command("auth user grant web monitor backup")
    command("auth user revoke web backup --certificate")
    users = json.loads(command("auth user list -o json").stdout)["users"]
    assert [("root", ["admin"], 1, None, []), ("web", ["monitor"], 0, None, [])] == [
        tuple(each.values()) for each in users
    ]


def test_namespace_admin_needs_no_right_to_see_the_cluster(command: Command, cluster: AuthCluster) -> None:
    """The commands on namespaces work for a user who may not ask for the cluster's status."""
    command("auth role create team --admin --namespace 'team-*'")
    cluster.add_user("tina", "team")
    tina = as_user("tina", "password of tina") | {"RAFTCACHE_ENDPOINTS": "127.0.0.1:1,localhost:1"}
    command("namespace create team-a", env=tina)
    assert ["NAME", "team-a"] == [row.split()[0] for row in command("namespace list", env=tina).stdout.splitlines()]


def test_hidden_statistics_are_not_shown_as_zero(command: Command, cluster: AuthCluster) -> None:
    """A user with one prefix sees the namespace's limits, and is told which right the statistics need."""
    command("namespace create shop --max-keys 7")
    command("auth role create cart --read --namespace shop --prefix cart:")
    cluster.add_user("web", "cart")
    shown = command("namespace show shop", env=as_user("web", password_of("web").decode()))
    assert ["shop", "sharded", "hidden", "of", "7", "hidden"] == shown.stdout.splitlines()[1].split()[:6]
    assert 6 == shown.stdout.count("hidden")
    assert "privilege monitor" in shown.stderr


@pytest.mark.slow
def test_init_with_an_admin_can_be_repeated(command: Command, monkeypatch: pytest.MonkeyPatch) -> None:
    """It closes the cluster, finds it again by the admin's password alone, and does not pass an open one for closed."""
    cluster = AuthCluster(monkeypatch, init=False)
    cluster.serve_commands()
    monkeypatch.setattr("raftcache.cli.cluster.init.time.sleep", lambda _: cluster.nodes.tick(5))
    line = f"init {' '.join(node.address for node in cluster.nodes)} --shards 1 --admin ada --password-stdin"
    assert "of 3 nodes and 1 shard" in command(line, input="ada's password").stdout
    assert "nothing was changed" in command(line, input="ada's password").stdout
    command(line, ExitCode.PERMISSION, input="another password")
    ada = as_user("ada", "ada's password")
    assert "; access control on" in command("status", env=ada).stdout
    cluster.nodes[3].stop()
    assert "have not confirmed the change: n3" in command("auth disable", env=ada).stderr
    assert [["n1", "off"], ["n2", "off"], ["n3", "-"]] == [
        row.split()[:2] for row in command("auth status").stdout.splitlines()[3:]
    ]
    assert [False, False, None] == [
        node["enabled"] for node in json.loads(command("auth status -o json").stdout)["nodes"]
    ]
    assert "auth enable" in command(line, ExitCode.PRECONDITION, input="ada's password").stderr
    assert "accept unauthenticated clients: n3" in command("auth enable", ExitCode.UNHEALTHY, env=ada).stderr


def test_an_administrator_sees_and_frees_the_libraries_of_a_user(cluster: AuthCluster, command: Command) -> None:
    """Libraries of the same name that are shared, or belong to another user, stay."""
    for name in ("ada", "bob"):
        cluster.add_user(name, "readwrite")
    engine, ada, bob = cluster.nodes[1].engine, cluster.table.users["ada"].id, cluster.table.users["bob"].id
    owned = [(SHARED, "jobs"), (bob, "jobs"), (ada, "jobs"), (ada, "mail")]
    libraries = [Library(owner, name, b"\n" * 700, "0" * 40, ()) for owner, name in owned]
    engine.topology.replicated_metadata.update(
        lambda old: old.with_libraries({each.key: each for each in libraries}), repr
    )
    cluster.nodes.run()
    assert ["BYTES", "1400", "700", "0"] == [line.split()[-1] for line in command("auth user list").stdout.splitlines()]
    assert ["jobs", "700", "mail", "700"] == command("auth user show ada").stdout.split()[-4:]
    command("auth user unload ada", ExitCode.USAGE)
    mistyped = command("auth user unload ada jobs mial")
    assert "frees 700 bytes" in mistyped.stdout
    assert "no library 'mial'" in mistyped.stderr
    repeated = command("auth user unload ada jobs")
    assert ("nothing to do" in repeated.stdout, 1) == (True, repeated.output.count("has no"))
    assert [{"name": "mail", "size_bytes": 700}] == json.loads(command("auth user show ada -o json").stdout)[
        "libraries"
    ]
    assert "" == command("auth user unload ada --all").stderr
    assert set(libraries[:2]) == set(engine.metadata.libraries.values())
