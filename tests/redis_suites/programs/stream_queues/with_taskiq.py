"""Runs jobs with Taskiq's `RedisStreamBroker`, and a worker process of its command line."""

import asyncio
import subprocess
import sys
from pathlib import Path

import jobs
from redis.asyncio import Sentinel
from taskiq_redis import RedisStreamBroker

# `RedisStreamSentinelBroker` never claims pending jobs, so the ordinary broker gets a pool that asks Sentinel.
broker = RedisStreamBroker("redis://mymaster", idle_timeout=1000 * jobs.REDELIVERY_SECONDS)
sentinel = Sentinel(jobs.SENTINELS, sentinel_kwargs=jobs.OF_SENTINELS)
broker.connection_pool = sentinel.master_for("mymaster", db=3, **jobs.CONNECTION).connection_pool
task = broker.register_task(jobs.run_job, "job")


async def main() -> None:
    await broker.startup()
    await jobs.produce(task.kiq)


if __name__ == "__main__":
    worker = [sys.executable, "-m", "taskiq", "worker", "with_taskiq:broker", "--workers", "1"]
    subprocess.Popen(worker, cwd=Path(__file__).parent)
    asyncio.run(main())
