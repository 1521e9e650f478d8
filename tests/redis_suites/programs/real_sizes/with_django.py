"""Uses Django's Redis cache with default settings on many keys, and with a large value."""

from django.conf import settings
from django.core.cache import cache
from scenario import SIZE, URL, noise, run, timed

HOUR = 3600

settings.configure(CACHES={"default": {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": URL}})


def set_many() -> dict[str, object]:
    products = {f"product:{number}": {"id": number, "text": noise(100, number).hex()} for number in range(SIZE)}
    with timed():
        refused = cache.set_many(products, HOUR)
    found = cache.get_many(products)
    cache.delete_many([*products][::2])
    return {"refused": refused, "found": len(found), "intact": found == products, "left": len(cache.get_many(products))}


def replace_with_large_value() -> dict[str, object]:
    report = noise(SIZE)
    cache.set("report", b"outdated", HOUR)
    with timed():
        cache.set("report", report, HOUR)
        found = cache.get("report")
    return {"bytes": len(found), "intact": found == report, "touched": cache.touch("report", None)}


run({"django-set-many": set_many, "django-value": replace_with_large_value})
