"""Uses redis-py, Django's cache or Celery through Sentinel, and prints `ok` after each success (`../failover.py`).

The clients are configured as in docs/how-to/applications/redis-clients.md.
"""

import os
import subprocess
import sys
import time
from collections.abc import Callable

from celery import Celery
from django.conf import settings
from django.core.cache import cache
from redis import Sentinel

ATTEMPTS_PER_SECOND = 5
SENTINELS = [("localhost", int(port)) for port in os.environ["SENTINEL_PORTS"].split()]
USER, PASSWORD, AUTHORITY = (os.environ[name] for name in ("REDIS_USER", "REDIS_PASSWORD", "REDIS_CA"))
LOGIN = {"username": USER, "password": PASSWORD}
TLS = {"ssl_ca_certs": AUTHORITY, "ssl_cert_reqs": "required"}
OF_SENTINELS = {**LOGIN, **TLS, "ssl": True, "socket_timeout": 2}

app = Celery("failover")
app.conf.broker_url = app.conf.result_backend = ";".join(
    f"sentinel://{USER}:{PASSWORD}@{host}:{port}/2" for host, port in SENTINELS
)
app.conf.broker_transport_options = app.conf.result_backend_transport_options = {
    "master_name": "mymaster",
    "sentinel_kwargs": OF_SENTINELS,
}
app.conf.broker_use_ssl = app.conf.redis_backend_use_ssl = TLS


@app.task(name="double")
def double(number: int) -> int:
    return 2 * number


def redis_py() -> Callable[[], object]:
    master = Sentinel(SENTINELS, sentinel_kwargs=OF_SENTINELS).master_for("mymaster", ssl=True, **LOGIN, **TLS)
    return lambda: master.incr("count")


def django() -> Callable[[], object]:
    options = {
        "CLIENT_CLASS": "django_redis.client.SentinelClient",
        "CONNECTION_FACTORY": "django_redis.pool.SentinelConnectionFactory",
        "SENTINELS": SENTINELS,
        "SENTINEL_KWARGS": OF_SENTINELS,
        "CONNECTION_POOL_KWARGS": {"ssl": True, **TLS},
    }
    location = f"redis://{USER}:{PASSWORD}@mymaster/1"
    settings.configure(
        CACHES={"default": {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": location, "OPTIONS": options}}
    )
    return lambda: cache.set("greeting", "hello") and cache.get("greeting")


def celery() -> Callable[[], object]:
    subprocess.Popen([sys.executable, "-m", "celery", "--app", "failover", "worker", "--concurrency", "1"])
    # A worker that loses its connection can lose a job, so the wait for one must be short.
    return lambda: double.delay(21).get(timeout=2)


if __name__ == "__main__":
    attempt = {"redis-py": redis_py, "django": django, "celery": celery}[sys.argv[1]]()
    while True:
        try:
            print("ok" if attempt() else "nothing", flush=True)
        except Exception as error:  # noqa: BLE001 - like a web server, it outlives a failed request
            print(repr(error), flush=True)
        time.sleep(1 / ATTEMPTS_PER_SECOND)
