"""A Django site with its cache and its sessions in raftcache. Only REDIS_URL knows that it is not Redis.

python django_site.py runserver
"""

import os

from django.conf import settings
from django.core.cache import cache
from django.core.management import execute_from_command_line
from django.http import HttpRequest, JsonResponse
from django.urls import path

settings.configure(
    CACHES={
        "default": {
            "BACKEND": "django.core.cache.backends.redis.RedisCache",
            "LOCATION": os.environ.get("REDIS_URL", "redis://127.0.0.1:7403"),
        }
    },
    SESSION_ENGINE="django.contrib.sessions.backends.cache",
    MIDDLEWARE=["django.contrib.sessions.middleware.SessionMiddleware"],
    ALLOWED_HOSTS=["127.0.0.1", "localhost"],
    ROOT_URLCONF=__name__,
    SECRET_KEY="only an example",
)


def page(request: HttpRequest, name: str) -> JsonResponse:
    """Counts everybody's views of this page, and this visitor's of all pages."""
    cache.add(f"views:{name}", 0, timeout=None)
    request.session["visits"] = request.session.get("visits", 0) + 1
    return JsonResponse({"views": cache.incr(f"views:{name}"), "visits": request.session["visits"]})


urlpatterns = [path("pages/<slug:name>", page)]

if __name__ == "__main__":
    execute_from_command_line()
