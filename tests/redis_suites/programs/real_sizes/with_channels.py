"""Uses the channel layers of Django Channels with default settings on a large group, and with a large message."""

import asyncio

from channels_redis.core import RedisChannelLayer
from channels_redis.pubsub import RedisPubSubChannelLayer
from scenario import SIZE, URL, noise, run, timed

MEMBERS_PER_PROCESS = 100
PAGE_BYTES = 50_000


async def send_to_large_group() -> dict[str, object]:
    """Each layer stands for a server process, and gets a copy of the message for its members."""
    message = {"type": "page", "body": noise(PAGE_BYTES)}

    async def join(count: int) -> tuple[RedisChannelLayer, list[str]]:
        layer = RedisChannelLayer([URL])
        channels = [await layer.new_channel() for _ in range(count)]
        for channel in channels:
            await layer.group_add("everybody", channel)
        return layer, channels

    counts = [min(MEMBERS_PER_PROCESS, SIZE - start) for start in range(0, SIZE, MEMBERS_PER_PROCESS)]
    processes = await asyncio.gather(*map(join, counts))
    with timed():
        await RedisChannelLayer([URL]).group_send("everybody", message)
        received = [await layer.receive(channel) == message for layer, channels in processes for channel in channels]
    return {"received": sum(received)}


async def send_large_message() -> dict[str, object]:
    message, outcome = {"type": "file", "body": noise(SIZE)}, {}
    for kind in (RedisChannelLayer, RedisPubSubChannelLayer):
        sender, receiver = kind(hosts=[URL]), kind(hosts=[URL])
        channel = await receiver.new_channel()
        await receiver.group_add("room", channel)
        # Nothing tells when a subscription is in place, except a message that arrives.
        greeting = asyncio.ensure_future(receiver.receive(channel))
        while not (await asyncio.wait([greeting], timeout=0.5))[0]:
            await sender.group_send("room", {"type": "hello"})
        with timed():
            await sender.group_send("room", message)
            while (received := await receiver.receive(channel))["type"] == "hello":
                pass
        outcome[kind.__name__] = received == message and len(received["body"])
    await receiver.flush()
    await sender.flush()
    return outcome


run(
    {
        "channels-group": lambda: asyncio.run(send_to_large_group()),
        "channels-message": lambda: asyncio.run(send_large_message()),
    }
)
