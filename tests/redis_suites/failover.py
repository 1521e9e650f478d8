"""Kills each of three nodes in turn while nine libraries use them through Sentinel, with TLS and passwords.

It prints each library's longest pause in seconds, and fails if one exceeds ten after a kill or a clean stop. The
queues on consumer groups must also finish every job that the server has acknowledged.

Of the clients for Java, Go and .NET in redis-clients.md, only Redigo is tested here, because Debian 12 and conda-forge
have no suitable packages of the others.
"""

import argparse
import contextlib
import shutil
import signal
import time
from collections import Counter
from collections.abc import Iterator

import redis

from raftcache.server.system.dev_ca import create_authority, issue_node
from tests.framework.processes.cluster import Cluster, Node, wait_until
from tests.framework.processes.ports import free_port
from tests.redis_suites.packages import PYTHON, TOP
from tests.redis_suites.processes import Program, running_program
from tests.redis_suites.redigo import build_redigo_program

OUTPUT = TOP / "build" / "redis-failover"
AUTHORITY = OUTPUT / "certs" / "ca.crt"
USER, PASSWORD = "root", "a-password-for-tests"
PAUSE_SECONDS_MAX = 10
WATCH_SECONDS = 8
"""How long the programs are watched at least after a fault. A pause may begin late, as when a lease ends."""
GIVE_UP_SECONDS = 60
COMMANDS = {
    "redis-py": (PYTHON, "failover.py", "redis-py"),
    "django": (PYTHON, "failover.py", "django"),
    "celery": (PYTHON, "failover.py", "celery"),
    "sidekiq": ("ruby", "sidekiq/failover.rb"),
    "bullmq": ("node", "bullmq/failover.mjs"),
    "redigo": (str(OUTPUT / "redigo"),),
    **{name: (PYTHON, f"stream_queues/with_{name}.py") for name in ("taskiq", "faststream", "pydocket")},
}
FAULTS = {"kill": Node.kill, "stop": Node.stop, "hang": Node.pause}


def running(name: str, cluster: Cluster) -> contextlib.AbstractContextManager[Program]:
    """Runs a library's program with the cluster's Sentinel addresses and credentials."""
    ports = " ".join(str(port_of(node, "redis_sentinel")) for node in cluster.nodes)
    variables = {"SENTINEL_PORTS": ports, "REDIS_USER": USER, "REDIS_PASSWORD": PASSWORD, "REDIS_CA": str(AUTHORITY)}
    return running_program(COMMANDS[name], variables, OUTPUT / f"{name}.log")


@contextlib.contextmanager
def serving_sentinel() -> Iterator[Cluster]:
    """Runs three nodes with access control, whose Redis and Sentinel ports use TLS."""
    create_authority(AUTHORITY.parent)
    issued = issue_node(AUTHORITY.parent, "all")
    settings: dict[str, object] = {
        "tls.cert": f"redis={issued.certificate}, redis_sentinel={issued.certificate}",
        "tls.key": issued.key,
        "listen.advertise": "redis=localhost, redis_sentinel=localhost",
    }
    with contextlib.closing(Cluster(OUTPUT / "cluster", shards=3, settings=settings)) as cluster:
        for node in cluster.nodes:
            node.settings |= {f"listen.{port}": f"127.0.0.1:{free_port()}" for port in ("redis", "redis_sentinel")}
        cluster.start()
        cluster.enable_access_control(PASSWORD.encode())
        yield cluster


def port_of(node: Node, listener: str) -> int:
    return int(str(node.settings[f"listen.{listener}"]).rpartition(":")[2])


def documented_literals(cluster: Cluster) -> dict[str, str]:
    """Maps the user, password, authority and Sentinel addresses in the documents to those of this cluster."""
    addresses = {
        f"{node.name}.example.com:26379": f"localhost:{port_of(node, 'redis_sentinel')}" for node in cluster.nodes
    }
    return {"web": USER, "PASSWORD": PASSWORD, "ca.crt": str(AUTHORITY), **addresses}


def agreed_master(cluster: Cluster) -> Node:
    """Waits until all nodes name the same master, and returns it."""
    named: set[int] = set()

    def is_agreed() -> bool:
        named.clear()
        for node in cluster.nodes:
            port, tls = port_of(node, "redis_sentinel"), {"ssl": True, "ssl_ca_certs": str(AUTHORITY)}
            try:
                with redis.Redis("localhost", port, username=USER, password=PASSWORD, **tls) as sentinel:
                    named.add(sentinel.sentinel_master("mymaster")["port"])
            except redis.RedisError:
                return False
        return len(named) == 1

    wait_until(is_agreed, "all nodes to name the same master", poll_seconds=0.5)
    return next(node for node in cluster.nodes if port_of(node, "redis") in named)


def wait_for_successes(programs: list[Program], since: float) -> None:
    def all_succeed() -> bool:
        return all(each.has_succeeded_since(since) for each in programs)

    wait_until(all_succeed, f"all programs to succeed; see {OUTPUT}", GIVE_UP_SECONDS, poll_seconds=0.1)


def measure(cluster: Cluster, programs: list[Program], victim: Node, fault: str) -> list[float]:
    """Injects the fault, starts the node again, and returns each program's longest pause in between."""
    wait_for_successes(programs, time.monotonic() + 2)
    began = time.monotonic()
    FAULTS[fault](victim)
    with contextlib.suppress(TimeoutError):
        wait_for_successes(programs, began + WATCH_SECONDS)
    pauses = [each.longest_pause(began) for each in programs]
    victim.kill()
    victim.start()
    return pauses


def count_unfinished_jobs(program: Program) -> int:
    """Waits for the jobs that the program has enqueued so far, prints what became of them, and returns how many never ran."""
    jobs = set(program.enqueued)
    with contextlib.suppress(TimeoutError):
        wait_until(lambda: jobs.issubset(program.finished), "all jobs to finish", GIVE_UP_SECONDS, poll_seconds=0.1)
    runs = Counter(program.finished)
    unfinished, repeated = sum(not runs[job] for job in jobs), sum(runs[job] > 1 for job in jobs)
    print(f"{program.name}: of {len(jobs)} jobs, {unfinished} never ran and {repeated} ran again")
    return unfinished


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.redis_suites.failover", description=__doc__)
    parser.add_argument("libraries", nargs="*", help=f"default: {' '.join(COMMANDS)}")
    parser.add_argument("--fault", choices=FAULTS, default="kill", help="SIGKILL, SIGTERM or SIGSTOP")
    options = parser.parse_args()
    names = options.libraries or list(COMMANDS)
    if unknown := set(names) - set(COMMANDS):
        parser.error(f"no library {', '.join(unknown)}; there are {', '.join(COMMANDS)}")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # leave no node behind
    shutil.rmtree(OUTPUT, ignore_errors=True)
    OUTPUT.mkdir(parents=True)

    longest = 0.0
    with serving_sentinel() as cluster, contextlib.ExitStack() as stack:
        if "redigo" in names:
            build_redigo_program(OUTPUT / "redigo", documented_literals(cluster))
        agreed_master(cluster)
        programs = [stack.enter_context(running(name, cluster)) for name in names]
        wait_until(lambda: all(each.has_started() for each in programs), f"all programs to start; see {OUTPUT}")
        print(f"{options.fault:<12}", *(f"{name:>10}" for name in names))
        for victim in [*cluster.nodes, None]:
            # The last round hits the master, whichever node that is by then.
            master = agreed_master(cluster)
            pauses = measure(cluster, programs, victim or master, options.fault)
            label = f"{master.name} (master)" if victim in (None, master) else victim.name
            print(f"{label:<12}", *(f"{pause:10.1f}" for pause in pauses), flush=True)
            longest = max(longest, *pauses)
        unfinished = sum(count_unfinished_jobs(each) for each in programs if each.enqueued)
    if unfinished:
        raise SystemExit(f"{unfinished} acknowledged jobs never ran; see the logs in {OUTPUT}")
    if longest > PAUSE_SECONDS_MAX and options.fault != "hang":
        raise SystemExit(f"a library paused for more than {PAUSE_SECONDS_MAX} s; see the logs in {OUTPUT}")


if __name__ == "__main__":
    main()
