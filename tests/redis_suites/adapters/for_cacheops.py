"""A pytest plugin that sets up Django and its databases for the tests of cacheops, as pytest-django would."""

import os
from collections.abc import Iterator

import django
import pytest
from django.core.management import call_command
from django.test.utils import setup_databases, setup_test_environment


def pytest_configure() -> None:
    os.environ["DJANGO_SETTINGS_MODULE"] = "tests.settings"
    django.setup()
    setup_test_environment()
    setup_databases(verbosity=0, interactive=False)


@pytest.fixture
def db() -> Iterator[None]:
    yield
    call_command("flush", interactive=False)
