"""The commands behind `make jepsen`, `make jepsen-doctor`, `make languages`, `make flips` and `make power-cuts`.

Exit status: 0 all runs ok; 1 a violation; 2 something could not be judged, or with --every was not covered.
"""

import argparse
import secrets
import sys
import time
from pathlib import Path

import uvloop

from faults import doctor, matrix
from faults.campaigns.rounds import CAMPAIGNS
from faults.campaigns.runner import run_campaign
from faults.checkers import combine
from faults.languages.programs import DEFAULT_PROGRAMS, PROGRAMS
from faults.languages.runner import LanguagesPlan, run_languages
from faults.nemeses import NEMESES
from faults.runner import CHAOS, GRPC_SERVERS, NONE
from faults.system import namespace
from faults.system.processes import PACKAGE_ROOT
from faults.workloads import WORKLOADS
from raftcache.version import BUILD

KEYS_HELP = "preload this many keys, and check all of them at the end"


def main() -> int:
    arguments = _arguments()
    if getattr(arguments, "bug", "") and BUILD == "compiled":
        sys.exit("a deliberate bug replaces methods, which compiled code ignores: leave NATIVE=1 out")
    if arguments.command != "languages":  # It mounts and filters nothing, and npm needs the network.
        namespace.enter()
    namespace.inside()
    if arguments.command == "doctor":
        print(doctor.report(arguments.nodes))
        return 0
    seed = arguments.seed if arguments.seed is not None else secrets.randbelow(1_000_000_000)
    folder = Path(arguments.folder) / time.strftime(f"%Y-%m-%d-%H%M%S-{seed}")
    if arguments.command in CAMPAIGNS:
        return _campaign(arguments, folder.with_name(f"{folder.name}-{arguments.command}"))
    if arguments.command == "languages":
        programs = [PROGRAMS[name] for name in _chosen(arguments.clients, [*PROGRAMS], "client")]
        folder = folder.with_name(f"{folder.name}-languages")
        return _languages(LanguagesPlan(programs or DEFAULT_PROGRAMS, seed, folder, arguments.grpc_server))
    return matrix.run_matrix(
        matrix.Request(
            minutes=arguments.minutes,
            workloads=_chosen(arguments.workload, [*WORKLOADS], "workload"),
            nemeses=_chosen(arguments.nemesis, [*NEMESES, CHAOS, NONE], "nemesis"),
            seed=seed,
            nodes=arguments.nodes,
            folder=folder,
            bug=arguments.bug,
            grpc_server=arguments.grpc_server,
            splits=arguments.splits,
            every=arguments.every,
            keys=arguments.keys,
        )
    )


def _campaign(arguments: argparse.Namespace, folder: Path) -> int:
    campaign = CAMPAIGNS[arguments.command]
    if campaign.volume and (why := doctor.CAPABILITIES["power-cut"]()):
        print(f"nothing was run, so nothing has passed: {why}")
        return matrix.UNKNOWN
    results = uvloop.run(
        run_campaign(
            campaign, arguments.count, seed=arguments.seed, folder=folder, bug=arguments.bug, keys=arguments.keys
        )
    )
    print(f"\n{results.table()}\neverything is in {folder}")
    if arguments.publish:
        size = f"-{arguments.keys}-keys" if arguments.keys else ""
        results.save(arguments.publish / f"{campaign.name}{size}.jsonl")
    return matrix.VIOLATION if results.problems else matrix.OK


def _languages(plan: LanguagesPlan) -> int:
    facts = uvloop.run(run_languages(plan, lambda text: print(text, flush=True)))
    print("\n" + ", ".join(f"{name}: {count:,}" for name, count in facts.counts.items()))
    for verdict in facts.verdicts:
        print(f"{verdict.kind:10}{verdict.checker:24}{verdict.reason}")
    print(f"seed {plan.seed}, {BUILD} build; everything is in {plan.folder}")
    return {"ok": matrix.OK, "violation": matrix.VIOLATION, "unknown": matrix.UNKNOWN}[combine(facts.verdicts).kind]


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m faults", description=__doc__)
    commands = parser.add_subparsers(dest="command", required=True)
    run = commands.add_parser("run", help="inject faults into real nodes, and check what the clients saw")
    run.add_argument("--minutes", type=float, default=10.0, help="time budget for all runs together")
    run.add_argument("--workload", help=f"comma-separated names: {', '.join(WORKLOADS)}")
    run.add_argument("--nemesis", help="comma-separated names; `doctor` lists them; also chaos and none")
    run.add_argument("--seed", type=int, help="seed of the first run; each further run adds 1")
    run.add_argument("--nodes", type=int, default=3)
    run.add_argument("--keys", type=int, default=0, help=KEYS_HELP)
    run.add_argument("--splits", action="store_true", help="split shards in every run, beside its nemesis")
    run.add_argument(
        "--every",
        action="store_true",
        help="run each nemesis at least once, even beyond --minutes, and fail unless all are covered",
    )
    run.add_argument("--folder", default=str(PACKAGE_ROOT / "runs"), help="where the runs' folders go")
    run.add_argument("--bug", default="", help="a deliberate bug of tests/simulation/zoo.py")
    run.add_argument(
        "--grpc-server",
        default="",
        choices=["", *GRPC_SERVERS],
        help="the gRPC server of all nodes; by default each seed draws one",
    )
    languages = commands.add_parser("languages", help="run the clients of all languages under faults")
    languages.add_argument("--clients", help=f"comma-separated names: {', '.join(PROGRAMS)}")
    languages.add_argument("--seed", type=int)
    languages.add_argument("--folder", default=str(PACKAGE_ROOT / "runs"), help="where its folder goes")
    languages.add_argument("--grpc-server", default="http2", choices=GRPC_SERVERS)
    look = commands.add_parser("doctor", help="list the faults that this machine can inject")
    look.add_argument("--nodes", type=int, default=3)
    for campaign in CAMPAIGNS.values():
        each = commands.add_parser(campaign.name, help=campaign.schedule.__doc__)
        each.add_argument("--count", type=int, default=100)
        each.add_argument("--keys", type=int, default=0, help=KEYS_HELP)
        each.add_argument("--seed", type=int, default=1)
        each.add_argument("--folder", default=str(PACKAGE_ROOT / "runs"), help="where its folder goes")
        either = each.add_mutually_exclusive_group()
        either.add_argument("--bug", default="", help="a deliberate bug of tests/simulation/zoo.py")
        either.add_argument("--publish", type=Path, metavar="FOLDER", help="keep the results there, good or bad")
    return parser.parse_args()


def _chosen(given: str | None, known: list[str], what: str) -> list[str]:
    """Returns the names in a comma-separated option, and exits if one is unknown. An empty list means all."""
    names = given.split(",") if given else []
    for name in names:
        if name not in known:
            sys.exit(f"there is no {what} {name!r}; there are: {', '.join(known)}")
    return names


if __name__ == "__main__":
    sys.exit(main())
