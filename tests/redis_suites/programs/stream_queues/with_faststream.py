"""Runs jobs with FastStream. One subscriber reads new entries, and another claims those that stay pending."""

import asyncio

import jobs
from faststream.redis import RedisSentinelBroker, StreamSub
from redis.asyncio.sentinel import SentinelManagedSSLConnection

broker = RedisSentinelBroker(
    f"redis://{jobs.USER}:{jobs.PASSWORD}@mymaster/4?ssl_ca_certs={jobs.AUTHORITY}",
    sentinels=jobs.SENTINELS,
    sentinel_master_name="mymaster",
    sentinel_kwargs=jobs.OF_SENTINELS,
    connection_class=SentinelManagedSSLConnection,
)
CLAIMER = StreamSub("jobs", group="workers", consumer="claimer", min_idle_time=1000 * jobs.REDELIVERY_SECONDS)


@broker.subscriber(stream=StreamSub("jobs", group="workers", consumer="reader"))
@broker.subscriber(stream=CLAIMER)
async def handle(number: int) -> None:
    await jobs.run_job(number)


async def main() -> None:
    await broker.start()
    await jobs.produce(lambda number: broker.publish(number, stream="jobs"))


if __name__ == "__main__":
    asyncio.run(main())
