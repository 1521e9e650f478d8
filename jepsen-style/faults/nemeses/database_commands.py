"""An administrator's commands on the database of the workload `database`, done as the documentation says.

Each is sent to `nodes`, and recorded in the history. Faults may make any of them fail, and only those that succeed are
counted. A flush or drop is never retried, because each attempt may delete keys.
"""

import asyncio
import contextlib
import json
import shutil
import time
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Any, TypeAlias

import grpc
from redis.exceptions import RedisError

from faults.clients import decode, status_of_redis_error
from faults.context import DATABASE, NAMESPACE, NemesisContext
from faults.history import Json, Op, Status
from faults.system.processes import Node, became_true, wait_until
from faults.system.users import PASSWORD
from raftcache.admin.v1 import admin_pb2, auth_pb2
from raftcache.v1 import kv_pb2
from tests.framework.network.grpc_errors import failure_from_call

Command: TypeAlias = Callable[[NemesisContext, Sequence[Node]], Awaitable[None]]

CONVERSION_BEGUN = "copying the keys into "
RESTORE_INTERRUPTED = "to abandon the restore: raftcache namespace drop "
"""The beginnings of the two lines in which the `raftcache` command names its temporary namespace."""
RESTORED = "restored"
"""The namespace into which backups are restored."""
CALL_SECONDS = 15.0
"""The timeout of each call of the command line, and of a drop, which waits for silent nodes."""
SLOW_RATE = "128KiB"
"""The rate of a save that is to be interrupted. With the runner's ballast, a shard then takes about a second."""
FIRST_SHARD_SECONDS = 60.0


async def flush(context: NemesisContext, nodes: Sequence[Node]) -> None:
    start_ns = time.monotonic_ns()
    try:
        await context.cluster.call_redis(nodes[0], DATABASE, "FLUSHDB")
    except RedisError as error:
        _record(context, "flush", start_ns, status_of_redis_error(error), said=str(error))
    else:
        _record(context, "flush", start_ns, "ok")
        context.counts["flushes"] += 1


async def drop(context: NemesisContext, nodes: Sequence[Node]) -> None:
    """Drops the database. The next command of a Redis client creates it again."""
    start_ns, request = time.monotonic_ns(), admin_pb2.DropNamespaceRequest(name=NAMESPACE)
    try:
        said = (await context.cluster.call(nodes[0], "DropNamespace", request, CALL_SECONDS)).description
    except grpc.aio.AioRpcError as error:
        failure = failure_from_call(nodes[0].name, error)
        _record(context, "drop", start_ns, "fail" if failure.definite else "info", said=failure.reason)
    else:
        _record(context, "drop", start_ns, "ok", said=said)
        context.counts["drops"] += 1


async def convert(context: NemesisContext, nodes: Sequence[Node]) -> None:
    """Converts the database to the other kind while its writers wait. Its readers go on."""
    use = context.database
    await _discard(context, nodes, f"{NAMESPACE}.old")
    kind = "--pinned" if await context.cluster.pinned_slot(NAMESPACE, nodes) is None else "--sharded"
    use.is_read_only = True
    try:
        await wait_until(lambda: not use.writes_in_flight, "the writers to stop")
        start_ns = time.monotonic_ns()
        if error := await _run(context, nodes, "namespace", "convert", NAMESPACE, kind):
            # Without the copy, a request that is still on its way cannot complete the conversion.
            await _discard(context, nodes, use.copy)
            _record(context, "convert", start_ns, "info", said=error)
        else:
            _record(context, "convert", start_ns, "ok", said=kind)
            context.counts["conversions"] += 1
    finally:
        use.is_read_only = False


async def back_up(context: NemesisContext, nodes: Sequence[Node], *, across: Command | None = None) -> None:
    """Saves the cluster, restores the database under another name, and records the keys that it has there.

    With `across`, the save is interrupted after its first shard, and resumed after that command.
    """
    start_ns = time.monotonic_ns()
    folder = context.cluster.root / "backups" / str(start_ns)
    backup = str(folder.parent), folder.name
    is_interrupted = across is not None and await _save_first_shard(context, nodes, folder)
    if across is not None and is_interrupted:
        await across(context, nodes)
        context.counts["interrupted backups"] += 1
    else:
        shutil.rmtree(folder, ignore_errors=True)
    error = await _run(context, nodes, "backup", "save", *backup, *(["--resume"] if is_interrupted else []))
    end_ns = time.monotonic_ns()
    if not error:
        await _discard(context, nodes, RESTORED)
        error = await _run(context, nodes, "backup", "restore", *backup, "--namespace", NAMESPACE, "--into", RESTORED)
        if error and context.database.copy.startswith(RESTORED):
            await _discard(context, nodes, context.database.copy)  # No later restore has the same backup.
    if f"has no keys in a namespace {NAMESPACE}" in error:
        _record(context, "backup", start_ns, "ok", result={}, end_ns=end_ns, said=error)
    elif error or (keys := await _restored_keys(context, nodes[0])) is None:
        _record(context, "backup", start_ns, "fail", said=error)
    else:
        _record(context, "backup", start_ns, "ok", result=keys, end_ns=end_ns)
        context.counts["restores"] += 1


async def _save_first_shard(context: NemesisContext, nodes: Sequence[Node], folder: Path) -> bool:
    """Begins a backup, and kills the command once a shard is saved. Returns whether it can be resumed."""

    def manifest() -> Any:
        try:
            return json.loads((folder / "manifest.json").read_bytes())
        except (FileNotFoundError, ValueError):
            return {"shards": {}}

    async with asyncio.TaskGroup() as tasks:
        words = "backup", "save", str(folder.parent), folder.name, "--rate", SLOW_RATE
        saving = tasks.create_task(_run(context, nodes, *words), name="backup")
        await became_true(lambda: saving.done() or bool(manifest()["shards"]), FIRST_SHARD_SECONDS)
        saving.cancel()
    saved = manifest()
    if not saved["shards"] or saved["complete"]:
        return False
    # Nodes keep their copies of the other shards for ten minutes. This stands in for waiting so long.
    cluster = context.cluster
    info = await cluster.call_admin("GetCluster", admin_pb2.GetClusterRequest(), "the status", nodes=nodes)
    for shard in info.shards:
        for node in (each.node for each in info.nodes if each.alive):
            copy = admin_pb2.CopyOf(backup=saved["id"], shard=shard.shard, node=node)
            with contextlib.suppress(grpc.RpcError):
                await cluster.call(nodes[0], "ReleaseCopy", admin_pb2.ReleaseCopyRequest(of=copy), 1.0)
    return True


async def _restored_keys(context: NemesisContext, node: Node) -> Json:
    """Returns the values in the namespace `RESTORED` by key, or None if they cannot be read."""
    request = kv_pb2.ScanRequest(namespace=RESTORED)
    found: dict[str, Json] = {}
    with contextlib.suppress(grpc.RpcError):
        while True:
            page = await context.cluster.call(node, "Scan", request, CALL_SECONDS)
            found |= {entry.key.decode(): decode(entry.value) for entry in page.entries}
            if not page.next_page_token:
                return found
            request.page_token = page.next_page_token
    return None


async def revoke(context: NemesisContext, nodes: Sequence[Node]) -> None:
    """Takes the right to read the database from the newest guest, if any, and adds a guest who has it."""
    call, guests = context.cluster.call_admin, context.database.guests
    if guests:
        start_ns, request = time.monotonic_ns(), auth_pb2.ChangeUserRequest(name=guests[-1], revoke_roles=["guest"])
        change = (await call("ChangeUser", request, "the revocation", nodes=nodes)).change
        _record(context, "disallow", start_ns, "ok", argument=guests[-1], result=[*change.lagging_nodes])
        context.counts["revocations"] += 1
    else:
        rights = auth_pb2.Rights(keys=[auth_pb2.KeyGrant(access="read", namespace=NAMESPACE)])
        await call("CreateRole", auth_pb2.CreateRoleRequest(name="guest", rights=rights), "the role", nodes=nodes)
    start_ns, name = time.monotonic_ns(), f"guest{len(guests)}"
    user = auth_pb2.AddUserRequest(name=name, roles=["guest"], password=PASSWORD.encode())
    await call("AddUser", user, f"the user {name}", nodes=nodes)
    _record(context, "allow", start_ns, "ok", argument=name)
    guests.append(name)


async def _discard(context: NemesisContext, nodes: Sequence[Node], name: str) -> None:
    """Drops a namespace that an earlier command may have left."""
    request = admin_pb2.DropNamespaceRequest(name=name)
    await context.cluster.call_admin("DropNamespace", request, f"the drop of {name}", nodes=nodes)


async def _run(context: NemesisContext, nodes: Sequence[Node], *words: str) -> str:
    """Runs `raftcache`, and returns why it has failed, or an empty string."""
    try:
        async for line in context.cluster.command(*words, nodes=nodes, seconds=CALL_SECONDS):
            if line.startswith("Traceback"):
                context.problems.append(f"raftcache {' '.join(words)} has crashed")
            elif line.startswith(CONVERSION_BEGUN):
                context.database.copy = line.split()[-1]
            elif line.startswith(RESTORE_INTERRUPTED):
                context.database.copy = line.split()[-2]
    except RuntimeError as error:
        return str(error)
    return ""


def _record(
    context: NemesisContext,
    command: str,
    start_ns: int,
    status: Status,
    *,
    argument: Json = None,
    result: Json = None,
    end_ns: int = 0,
    said: str = "",
) -> None:
    client, end_ns = context.recorder.new_client(), end_ns or time.monotonic_ns()
    op = Op(client, NAMESPACE, command, argument, result, start_ns, end_ns, status, extra={"said": said})
    context.recorder.add(op, "")
