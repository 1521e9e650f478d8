"""A pytest plugin that sets up settings and a database for Django's cache tests, as Django's own runner would."""

import sys

import django
from django.conf import settings
from django.test.utils import setup_databases, setup_test_environment


def pytest_configure() -> None:
    sys.path.insert(0, "tests")
    settings.configure(
        CACHES={"default": {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": "redis://127.0.0.1"}},
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3"}},
        INSTALLED_APPS=["cache"],
        SECRET_KEY="for tests",
        USE_TZ=False,
    )
    django.setup()
    setup_test_environment()
    setup_databases(verbosity=0, interactive=False)
