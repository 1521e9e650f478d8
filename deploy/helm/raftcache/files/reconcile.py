"""Makes a raftcache cluster match the values of its Helm release. The chart's pods run `reconcile.py STEP`.

    shrink      before an upgrade or rollback: moves the data off the pods that are to go
    join        beside the StatefulSet: creates the cluster, and adds new pods to it
    restore     before the backup pod starts: restores a backup, if the cluster waits for one
    configure   after the pods are ready: applies users, roles, namespaces and settings
    schedule    in the backup pod: waits for the cluster, and becomes `raftcache backup schedule`

Rules of this file:
- Every step may be interrupted and repeated. It is retried while the cluster is unavailable, and fails if the cluster
  refuses a change.
- It uses only the `raftcache` command, which finds the pods and its credentials in the environment.
- In a Job, the variable VALUES holds the release's values as JSON. They include no secret.
"""

import json
import logging
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterable
from contextlib import suppress
from typing import Any

Document = dict[str, Any]

log = logging.getLogger(__name__)

PASSWORDS = "/run/raftcache/passwords"
"""The directory that has a file with the password of each user."""
MANAGED_ROLE = "managed-by-helm"
"""A role without rights that marks the users of the values, so that users who were added by hand are never deleted."""
NAMESPACE_OPTIONS = {"maxBytes": "max-bytes", "maxKeys": "max-keys", "evict": "evict", "defaultTtl": "default-ttl"}
RETRY_EXIT_CODES = (4, 7)
"""The exit codes of `raftcache` for an unavailable cluster and for an unknown outcome."""
RETRY_SECONDS = 2
REFUSED_EXIT_CODE = 6
"""The exit code with which a Job fails at once, instead of starting another pod."""


class StepError(Exception):
    """A step has failed. Unless the error is a `NotReadyError`, repeating the step will not help."""


class NotReadyError(StepError):
    """A step has failed for a reason that may pass, such as a pod that is still starting."""


def raftcache(*words: str) -> Document:
    """Runs `raftcache` with these arguments, logs what it has changed, and returns its JSON output.

    Raises: `StepError` with the command's message.
    """
    done = subprocess.run(["raftcache", *words, "--output=json"], capture_output=True, text=True, check=False)
    if done.returncode:
        message = done.stderr.strip().replace("add --yes", "add --set confirmLoss=true")
        raise (NotReadyError if done.returncode in RETRY_EXIT_CODES else StepError)(message)
    # A Python hook that a monitoring tool has injected into the pod may print before and after the document.
    document: Document = json.JSONDecoder().raw_decode(done.stdout, done.stdout.index('{"schema": "raftcache.'))[0]
    if "description" in document:
        log.info(document["description"])
    return document


def confirmation(values: Document) -> list[str]:
    """Returns the option that lets a command evict keys or lower the failure tolerance, if the values allow that."""
    return ["--yes"] if values.get("confirmLoss") else []


def pod_address(values: Document, ordinal: int) -> str:
    """Returns the DNS name of the pod with this number."""
    return f"{values['name']}-{ordinal}.{values['domain']}"


def members() -> dict[str, list[Document]]:
    """Returns the nodes of the cluster, by the DNS name of their pod.

    Raises: `NotReadyError` for any failure, because the cluster or the user may not exist yet.
    """
    try:
        nodes = raftcache("node", "list")["nodes"]
    except StepError as error:
        raise NotReadyError(error) from error
    pods: dict[str, list[Document]] = {}
    for node in nodes:
        pods.setdefault(node["peer_address"].rpartition(":")[0], []).append(node)
    return pods


def surplus_pods(values: Document, pods: Iterable[str]) -> list[str]:
    """Returns those of the DNS names `pods` that belong to this release's pods beyond `replicaCount`."""
    wanted = {pod_address(values, ordinal) for ordinal in range(values["replicaCount"])}
    return [pod for pod in pods if pod.endswith(f".{values['domain']}") and pod not in wanted]


def awaits_restore() -> bool:
    """Returns whether the cluster refuses clients until a backup is restored. Raises: `NotReadyError`."""
    members()
    return any(job["kind"] == "restore" for job in raftcache("jobs", "list")["jobs"])


def shrink(values: Document) -> None:
    """Moves all replicas off the pods beyond `replicaCount`, and removes their nodes from the cluster."""
    count = values["replicaCount"]
    try:
        pods = members()
    except NotReadyError as error:
        # An upgrade that removes no pod must go ahead, because it may be what repairs the cluster.
        try:
            socket.getaddrinfo(pod_address(values, count), None)
        except socket.gaierror:
            return
        raise StepError(f"no pod can be removed while the cluster is not responding: {error}") from error
    staying = [pods.get(pod_address(values, ordinal), []) for ordinal in range(count)]
    if any(len({node["peer_address"] for node in nodes}) > values["processes"] for nodes in staying):
        raise StepError("`processes` cannot be lowered, because every node in a pod holds data")
    if leaving := [node["node"] for pod in surplus_pods(values, pods) for node in pods[pod]]:
        if "replicas" in values["clusterSettings"]:
            raftcache(
                "cluster",
                "set",
                "replicas",
                str(values["clusterSettings"]["replicas"]),
                "--wait",
                *confirmation(values),
            )
        raftcache(
            "node", "decommission", *leaving, "--wait", "--reason=replicaCount was lowered", *confirmation(values)
        )


def join(values: Document) -> None:
    """Creates the cluster unless it exists, and adds the nodes that are not members yet."""
    wanted = [pod_address(values, ordinal) for ordinal in range(values["replicaCount"])]
    pods: dict[str, list[Document]] = {}
    with suppress(NotReadyError):
        pods = members()
    for pod in wanted:
        if pods and len(pods.get(pod, [])) < values["processes"]:
            try:
                raftcache("node", "join", f"{pod}:7401")
            except StepError as error:
                log.warning(error)
    # The first pod joins last, so a cluster without it may be one whose creation was interrupted.
    if not any(node["alive"] for node in pods.get(wanted[0], [])):
        create_cluster(wanted, shards=values.get("shards", 0), for_restore=values["restore"])
    require_members(values)


def create_cluster(pods: list[str], *, shards: int, for_restore: bool) -> None:
    """Creates a cluster of the pods with these DNS names. If one of them has a cluster already, nothing changes.

    Raises: `NotReadyError` for any failure.
    """
    options = [f"--token-file={PASSWORDS}/helm", "--admin=helm", f"--new-password-file={PASSWORDS}/helm"]
    options += [f"--shards={shards}"] if shards else []
    try:
        raftcache("init", *options, *["--for-restore"] * for_restore, *(f"{pod}:7401" for pod in pods))
    except StepError as error:
        raise NotReadyError(error) from error


def require_members(values: Document) -> None:
    """Raises `NotReadyError` unless all nodes of all pods are members of the cluster."""
    pods = members()
    for ordinal in range(values["replicaCount"]):
        if len(pods.get(pod_address(values, ordinal), [])) < values["processes"]:
            raise NotReadyError(f"not all nodes of {pod_address(values, ordinal)} have joined")


def restore(_: Document, *arguments: str) -> None:
    """Becomes `raftcache backup restore` with these arguments, if the cluster waits for a restore."""
    if awaits_restore():
        os.execvp("raftcache", ["raftcache", "backup", "restore", *arguments])


def schedule(_: Document, *arguments: str) -> None:
    """Becomes `raftcache backup schedule` with these arguments, once the backup user can sign in."""
    try:
        members()
    except NotReadyError as error:
        reason = str(error).partition("\n")[0]
        raise NotReadyError(f"the cluster or its user `backup` is not ready ({reason})") from error
    os.execvp("raftcache", ["raftcache", "backup", "schedule", *arguments])


def configure(values: Document) -> None:
    """Applies the cluster settings, namespaces, roles and users of the values."""
    require_members(values)
    if surplus := surplus_pods(values, members()):
        raise StepError(f"these pods were removed before their data was moved; raise replicaCount again: {surplus}")
    if awaits_restore():
        raise NotReadyError("the backup has not been restored yet")
    for name, value in values["clusterSettings"].items():
        # YAML reads `on` and `off` as booleans.
        text = ("on" if value else "off") if isinstance(value, bool) else str(value)
        raftcache("cluster", "set", name, text, *confirmation(values))
    apply_namespaces(values)
    apply_roles(values["roles"] | {MANAGED_ROLE: {}})
    apply_users(values["users"])


def apply_namespaces(values: Document) -> None:
    """Creates the namespaces of the values, or changes their limits."""
    existing = {each["name"] for each in raftcache("namespace", "list")["namespaces"]}
    for name, namespace in values["namespaces"].items():
        options = [f"--{option}={namespace[key]}" for key, option in NAMESPACE_OPTIONS.items() if key in namespace]
        if name not in existing:
            kind = [f"--{namespace['kind']}"] if "kind" in namespace else []
            raftcache("namespace", "create", name, *options, *kind)
        elif options:
            raftcache("namespace", "set", name, *options, *confirmation(values))


def apply_roles(wanted: dict[str, Document]) -> None:
    """Creates the `wanted` roles, and gives them exactly their rights."""
    existing = {each["name"]: each for each in raftcache("auth", "role", "list")["roles"]}
    for name, rights in wanted.items():
        if name not in existing:
            raftcache("auth", "role", "create", name)
        old, new = rights_options(existing.get(name, {})), rights_options(rights)
        for verb, changes in (("grant", new - old), ("revoke", old - new)):
            for options in sorted(changes):
                raftcache("auth", "role", verb, name, *options)


def rights_options(rights: Document) -> set[tuple[str, ...]]:
    """Returns the options of `raftcache auth role grant` for each single right of a role. It accepts the form of the values
    and that of `raftcache auth role list`.
    """
    found: set[tuple[str, ...]] = {
        (f"--{name}" if name in ("scripts", "cache") else f"--privilege={name}",)
        for name in rights.get("privileges", [])
    }
    for grant in rights.get("keys", []) + rights.get("channels", []):
        accesses, prefix = grant["access"], grant.get("prefix", "")
        if isinstance(accesses, str):
            accesses, prefix = [accesses], prefix["text"]
        for access in accesses:
            if "namespace" in grant:
                found.add((f"--{access}", f"--namespace={grant['namespace']}", *[f"--prefix={prefix}"] * bool(prefix)))
            else:
                found.add(("--subscribe" if access == "read" else "--publish", prefix or "*"))
    return found


def apply_users(wanted: dict[str, Document]) -> None:
    """Gives the `wanted` users exactly their roles and passwords, and deletes those whom earlier values had added."""
    existing = {each["name"]: set(each["roles"]) for each in raftcache("auth", "user", "list")["users"]}
    for name, user in wanted.items():
        roles, password = {*user["roles"], MANAGED_ROLE}, f"--new-password-file={PASSWORDS}/{name}"
        if name not in existing:
            raftcache("auth", "user", "add", name, password, *(f"--role={role}" for role in sorted(roles)))
            continue
        raftcache("auth", "user", "password", name, password)
        for verb, changes in (("grant", roles - existing[name]), ("revoke", existing[name] - roles)):
            if changes:
                raftcache("auth", "user", verb, name, *sorted(changes))
    for name, roles in existing.items():
        if MANAGED_ROLE in roles and name not in wanted:
            if name == "backup":
                # Backups were switched off, so the cluster must not report them as overdue.
                raftcache("backup", "expect", "never")
            raftcache("auth", "user", "delete", name)


def main(name: str, *arguments: str) -> None:
    """Runs the step `name` until it succeeds or the cluster refuses it."""
    step = {each.__name__: each for each in (shrink, join, restore, configure, schedule)}[name]
    logged_reason = None
    while True:
        try:
            step(json.loads(os.environ.get("VALUES", "{}")), *arguments)
            return
        except NotReadyError as error:
            if str(error) != logged_reason:
                logged_reason = str(error)
                log.info("waiting: %s", error)
        except StepError as error:
            log.error(error)
            sys.exit(REFUSED_EXIT_CODE)
        time.sleep(RETRY_SECONDS)


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, format="%(message)s")
    # The first process of a container ignores a signal for which it has no handler.
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    main(*sys.argv[1:])
