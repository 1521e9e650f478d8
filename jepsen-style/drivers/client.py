"""The driver of the Python client. `faults.languages.drivers` has the protocol."""

import asyncio
import json
import sys
from typing import Any

import raftcache
from raftcache import ops

RELEASES: dict[int, asyncio.Future[int]] = {}
"""For the token of each held lock, a future for the id of the request that releases it."""


def send(**message: object) -> None:
    print(json.dumps(message), flush=True)


async def run(rc: raftcache.AsyncClient, request: dict[str, Any]) -> None:
    number, key, value = request["id"], request["key"], request.get("value", "").encode()
    guard = raftcache.Guard(request.get("lock", ""), request.get("token", 0))
    try:
        match request["op"]:
            case "increment":
                send(id=number, result=await rc.incr(key))
            case "read":
                entry = await rc.get(key)
                send(id=number, result=entry and entry.value.decode())
            case "write":
                await rc.put(key, value)
                send(id=number)
            case "write_pair":
                send(id=number, result=(await rc.txn(then=[ops.put(key + half, value) for half in "ab"])).revision)
            case "guarded_read":
                [entry] = (await rc.txn(then=[ops.get(key)], guard=guard)).results
                send(id=number, result=entry and entry.value.decode())
            case "guarded_write":
                send(id=number, result=(await rc.put(key, value, guard=guard)).revision)
            case "lock":
                async with rc.lock(request["lock"], ttl=request["ttl_ms"] / 1000) as lock:
                    RELEASES[lock.token] = asyncio.Future()
                    send(id=number, result=lock.token)
                    number = await RELEASES[lock.token]
                send(id=number)
            case "unlock":
                RELEASES.pop(request["token"]).set_result(number)
    except raftcache.RaftCacheError as error:
        send(id=number, error=str(error), reason=error.reason, definite=error.definite)


async def watch(rc: raftcache.AsyncClient, request: dict[str, Any]) -> None:
    async with rc.watch(prefix=request["key"]) as events:
        send(id=request["id"])
        async for event in events:
            send(event=[event.key.decode(), event.revision, event.value.decode()])


async def main() -> None:
    lines = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(lines), sys.stdin)
    async with raftcache.AsyncClient(sys.argv[1], timeout=30) as rc, asyncio.TaskGroup() as tasks:
        async for line in lines:
            request = json.loads(line)
            tasks.create_task((watch if request["op"] == "watch" else run)(rc, request), name=request["op"])
        sys.exit()


asyncio.run(main())
