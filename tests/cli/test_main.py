"""What holds for every command: help, names, exit codes, arguments, and what is not imported."""

import json
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import click
import pytest

from raftcache.cli import main
from raftcache.cli.main import COMMANDS
from raftcache.errors import error_classes
from raftcache.toolkit.exits import ExitCode
from raftcache.toolkit.options import SHARED_OPTIONS, target_options
from raftcache.version import BUILD, VERSION
from tests.framework.cli.command_tree import ALL
from tests.framework.cli.fake_admin import FakeAdmin
from tests.framework.cli.shell import Run

TOP = Path(__file__).parents[2]


def test_the_list_of_commands_says_what_their_own_help_says() -> None:
    """The command list, which is duplicated so that help imports no command, matches each command's own help."""
    for section in COMMANDS.values():
        for name, (_, about) in section.items():
            assert (ALL[name,].help or "").startswith(about), name


@pytest.mark.slow
@pytest.mark.parametrize("path", ALL, ids=" ".join)
def test_every_command_has_help_with_an_example(path: tuple[str, ...], run: Run) -> None:
    """The help of every command contains an example."""
    result = run(*path, "--help")
    assert ExitCode.OK == result.exit_code
    command = ALL[path]
    if path != ("dev", "resume"):
        assert "raftcache " in result.output.partition("\n")[2], "no example"
    for parameter in command.params:
        if isinstance(parameter, click.Option):
            assert parameter.help, f"{path}: {parameter.name} has no help"


@pytest.mark.slow
@pytest.mark.parametrize(
    "path", [path for path, command in ALL.items() if not isinstance(command, click.Group)], ids=" ".join
)
def test_every_command_with_output_supports_json(path: tuple[str, ...]) -> None:
    """The exceptions are commands whose output has its own format, or is only an exit code."""
    options = {option for parameter in ALL[path].params for option in parameter.opts}
    assert path in (("serve",), ("export",), ("help",), ("config", "sample")) or "--output" in options


def test_help_imports_neither_grpc_nor_the_server() -> None:
    """`--help` imports neither gRPC nor the server, so it starts fast."""
    script = (
        "import sys\n"
        "from raftcache.cli import main\n"
        "main(['--help'], standalone_mode=False)\n"
        "print([name for name in sys.modules if name.split('.')[0] in\n"
        "       ('aiohttp', 'grpc', 'google', 'asyncio', 'rich', 'structlog', 'lmdb', 'cryptography')\n"
        "       or name.startswith(('raftcache.server', 'raftcache.config', 'raftcache.client'))], file=sys.stderr)\n"
    )
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True)
    assert "[]" == done.stderr.strip()


def test_the_version_is_the_release(run: Run) -> None:
    """`raftcache --version` prints the release and the build on one line."""
    assert f"raftcache, version {VERSION} ({BUILD})" == run("--version").output.strip()
    assert run("--version").output == run("debug", "version").output
    assert VERSION == json.loads(run("-o", "json", "debug", "version").stdout)["version"]


def test_the_help_fits_one_screen_and_hides_nothing(run: Run) -> None:
    """It lists every top-level command and option in 40 lines of 80 columns, and no command has a second name."""
    text = run("--help").stdout
    top = [path[0] for path in ALL if len(path) == 1]
    assert len(text.splitlines()) <= 40
    assert max(map(len, text.splitlines())) <= 80
    assert top == re.findall(r"^\w* {2,}([a-z]+) {2,}[A-Z]", text, re.MULTILINE)
    assert [] == [option.name for option in main.params if option.opts[0] not in text]
    assert len(ALL) == len({command for command in ALL.values() if not command.hidden})


def test_the_completion_script_is_printed(run: Run) -> None:
    """`--completion` needs no command."""
    result = run("--completion", "zsh")
    assert (ExitCode.OK, True) == (result.exit_code, "_RAFTCACHE_COMPLETE=zsh_complete" in result.stdout)


def test_options_for_all_commands_may_stand_first(run: Run, admin: FakeAdmin) -> None:
    """Shared options may come before the command or between its words."""
    for arguments in (
        ("--endpoint", admin.address, "-o", "json", "shard", "list"),
        (f"--endpoints={admin.address}", "shard", "-o", "json", "list"),
    ):
        assert "raftcache.shards/v1" == json.loads(run(*arguments).stdout)["schema"]
    assert "--watch" in run("-o", "json", "--watch", "status").stderr
    assert "COMMAND" in run("-o", "json").output, "help"


def test_the_options_that_may_stand_first_are_those_that_commands_share() -> None:
    """The options that may come first are the shared ones, and each takes a value."""
    shared = [
        parameter
        for parameter in ALL["get",].params
        if isinstance(parameter, click.Option) and set(parameter.opts) & SHARED_OPTIONS
    ]
    assert {option for parameter in shared for option in parameter.opts} == SHARED_OPTIONS
    assert not any(parameter.is_flag for parameter in shared)


@pytest.mark.parametrize("argument", ["\udcff\udcfe", "a\udc80"])
def test_an_argument_that_is_no_text_is_refused_with_another_way(argument: str, run: Run) -> None:
    """An argument that is not UTF-8 is refused with a hint at how to pass binary data."""
    result = run("get", argument)
    assert ExitCode.USAGE == result.exit_code
    assert "argument 2 is not UTF-8 text: '" in result.stderr
    assert "--key-b64" in result.stderr


def test_ctrl_c_ends_with_the_shells_code(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    """Ctrl-C exits with code 130, like every program that SIGINT ends."""

    def interrupted(*_: object) -> Any:
        raise KeyboardInterrupt

    monkeypatch.setattr("raftcache.cli.cluster.status._fetch_cluster", interrupted)
    assert ExitCode.INTERRUPTED == run("status", "--endpoint", "127.0.0.1:9").exit_code


@pytest.mark.slow
@pytest.mark.parametrize("arguments", [["--version"], ["config", "sample"], ["config", "show", "-o", "json"]])
def test_unwritable_output_is_a_failure_in_one_line(arguments: list[str]) -> None:
    """Output to a full disk exits with code 1 and the reason, without a traceback."""
    with open("/dev/full", "w") as full:
        command = [sys.executable, "-m", "raftcache.cli", *arguments]
        done = subprocess.run(command, stdout=full, stderr=subprocess.PIPE, text=True, check=False)
    assert ExitCode.FAILURE == done.returncode, done.stderr
    assert done.stderr.startswith("raftcache: standard output cannot be written: No space left on device")
    assert 1 == done.stderr.count("\n"), done.stderr


@pytest.mark.slow
def test_a_closed_pipe_ends_the_command_silently() -> None:
    """A command whose reader exits early, as in `raftcache config sample | head -1`, prints no error."""
    line = f"{sys.executable} -m raftcache.cli config sample | head -1"
    done = subprocess.run(["sh", "-c", line], capture_output=True, text=True, check=True)
    assert (1, "") == (done.stdout.count("\n"), done.stderr)


@pytest.mark.parametrize("command", ["status", "get k", "put k v"])
def test_no_cluster_anywhere_says_how_to_get_one(command: str, run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    """If no cluster was named and none runs, the command exits with code 4 at once and suggests two remedies."""
    monkeypatch.setattr("raftcache.toolkit.endpoints.DEFAULT_ENDPOINT", "127.0.0.1:9")
    monkeypatch.setattr("raftcache.client.sync_driver.SyncDriver.run", None)
    result = run(*command.split())
    assert ExitCode.UNAVAILABLE == result.exit_code
    assert "`raftcache dev` starts a cluster" in result.stderr
    assert "--endpoints" in result.stderr
    assert "" == result.stdout


ONE_COMMAND = """
import sys
sys.modules["fcntl"] = None  # as on Windows
from raftcache.cli import main
for arguments in ("get k", "put k v", "status"):
    assert "grpc" not in sys.modules, f"grpc was imported before {arguments}"
    try:
        main([*arguments.split(), "--endpoints", "127.0.0.1:9", "--timeout", "50ms"])
    except SystemExit as end:
        assert end.code == 4, (arguments, end.code)
print(*sys.modules)
"""


@pytest.mark.slow
def test_a_command_for_keys_or_status_imports_what_it_needs() -> None:
    """Commands for keys and status import only what they need, and nothing that is specific to Unix."""
    done = subprocess.run([sys.executable, "-c", ONE_COMMAND], capture_output=True, text=True, check=False)
    assert 0 == done.returncode, done.stderr
    imported = done.stdout.split()
    needless = (
        *("google.rpc", "structlog", "lmdb", "cryptography", "hashlib", "shutil", "tomllib"),
        *("raftcache.server", "raftcache.node", "raftcache.transport", "raftcache.telemetry"),
        "raftcache.config.settings",
        *("raftcache.client.async_client", "raftcache.client.flows.calls", "raftcache.client.pipelines"),
    )
    assert "raftcache.client.sync_client" in imported, "the canary: this is how modules are called"
    assert [] == [name for name in imported if f"{name}.".startswith(tuple(f"{each}." for each in needless))]


def test_the_documented_exit_codes_are_those_there_are() -> None:
    """The exit codes in docs/reference/command-line.md are exactly those of the code."""
    text = (TOP / "docs" / "reference" / "command-line.md").read_text()
    rows = re.findall(r"^\| (\d+) \|", text.partition("## Exit codes")[2].partition("\n## ")[0], re.MULTILINE)
    assert [str(int(code)) for code in ExitCode] == rows


def test_every_command_is_documented() -> None:
    """The documentation mentions every command as it is typed."""
    text = (TOP / "docs" / "reference" / "command-line.md").read_text()
    assert [] == [" ".join(path) for path in ALL if f"raftcache {' '.join(path)}" not in text]


def test_every_error_has_an_exit_code_and_an_unknown_outcome_its_own() -> None:
    """A write whose error is not definite must never look like one that certainly failed."""
    from raftcache.toolkit.failures import exit_code_of

    for cls in error_classes().values():
        error = cls.__new__(cls)
        assert (ExitCode.UNKNOWN == exit_code_of(error, writes=True)) == (not cls.definite), cls
        assert ExitCode.OK != exit_code_of(error)
        assert not (cls.retryable and ExitCode.USAGE == exit_code_of(error)), cls


def test_options_that_name_the_cluster_do_not_change_a_commands_own() -> None:
    """The decorator that adds the cluster options passes a command's own options through unchanged."""

    @click.command()
    @click.option("--mine")
    @target_options
    def command(**options: Any) -> None:
        click.echo(json.dumps(sorted(options)))

    from click.testing import CliRunner

    assert '["mine", "target"]' == CliRunner().invoke(command, ["--endpoints", "a:1"]).output.strip()


def test_no_summary_of_a_subcommand_is_cut_off() -> None:
    """A group's help shows the first sentence of each subcommand, in one line of a terminal with 80 columns."""
    groups, cut = [main], []
    for group in groups:
        context = click.Context(group)
        names = group.list_commands(context)
        for name in names:
            command = group.get_command(context, name)
            assert command is not None
            if isinstance(command, click.Group):
                groups.append(command)
            if group is not main and command.get_short_help_str(72 - max(map(len, names))).endswith("..."):
                cut.append(f"{group.name} {name}")
    assert len(groups) > 10
    assert [] == cut
