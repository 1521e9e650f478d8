"""Uses cacheops with default settings on many cached queries of one table, and on a query with many rows."""

import django
from django.conf import settings
from django.db import connection, models
from scenario import SIZE, URL, noise, run, timed

settings.configure(
    INSTALLED_APPS=["cacheops", "scenario"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
    CACHEOPS_REDIS=URL,
    CACHEOPS={"scenario.*": {"ops": "all", "timeout": 3600}},
)
django.setup()

from cacheops import no_invalidation  # noqa: E402 - it needs the settings
from cacheops.signals import cache_read  # noqa: E402


class Product(models.Model):
    price = models.IntegerField()
    text = models.TextField()

    class Meta:
        app_label = "scenario"  # Any installed module will do.


with connection.schema_editor() as editor:
    editor.create_model(Product)
hits: list[bool] = []
cache_read.connect(lambda hit, **_: hits.append(hit), weak=False)


def invalidate_many_queries() -> dict[str, object]:
    """Every query with a range depends on the whole table, so one `save()` invalidates them all."""
    product = Product.objects.create(price=0)

    def count_cheap(limits: range) -> int:
        return sum(Product.objects.filter(price__lte=limit).count() for limit in limits)

    before, sample = count_cheap(range(SIZE)), range(0, SIZE, 100)
    count_cheap(sample)
    product.price = SIZE
    with timed():
        product.save()
    return {"before": before, "stale": count_cheap(sample), "hits": sum(hits)}


def cache_many_rows() -> dict[str, object]:
    with no_invalidation:
        Product.objects.bulk_create(Product(price=number, text=noise(50, number).hex()) for number in range(SIZE))
    with timed():
        first, second = ([(each.price, each.text) for each in Product.objects.all()] for _ in range(2))
    return {"rows": len(second), "intact": first == second, "hits": hits}


run({"cacheops-invalidation": invalidate_many_queries, "cacheops-queryset": cache_many_rows})
