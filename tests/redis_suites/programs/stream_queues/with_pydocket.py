"""Runs jobs with pydocket, whose worker shares the process of the producer."""

import asyncio
from datetime import timedelta

import jobs
from docket import Docket, Worker

URL = (
    f"rediss+sentinel://{jobs.USER}:{jobs.PASSWORD}@{','.join(f'{host}:{port}' for host, port in jobs.SENTINELS)}"
    f"/mymaster/5?sentinel_username={jobs.USER}&sentinel_password={jobs.PASSWORD}&ssl_ca_certs={jobs.AUTHORITY}"
)


async def main() -> None:
    async with Docket(url=URL) as docket:
        docket.register(jobs.run_job)
        worker = Worker(docket, redelivery_timeout=timedelta(seconds=jobs.REDELIVERY_SECONDS))
        async with worker, asyncio.TaskGroup() as tasks:
            tasks.create_task(worker.run_forever(), name="worker")
            await jobs.produce(lambda number: docket.add(jobs.run_job)(number))  # noqa: PLW0108 - `add` draws the key


if __name__ == "__main__":
    asyncio.run(main())
