"""A Flask site with its cache, its sessions and its rate limit in raftcache. Only REDIS_URL knows that it is not Redis.

flask --app flask_site run --port 8000
"""

import os

from flask import Flask, session
from flask_caching import Cache
from flask_limiter import Limiter
from flask_limiter.util import get_remote_address
from flask_session import Session
from redis import Redis

REDIS_URL = os.environ.get("REDIS_URL", "redis://127.0.0.1:7403")

app = Flask(__name__)
app.config.update(
    CACHE_TYPE="RedisCache",
    CACHE_REDIS_URL=REDIS_URL,
    SESSION_TYPE="redis",
    SESSION_REDIS=Redis.from_url(REDIS_URL),
    RATELIMIT_STORAGE_URI=REDIS_URL,
    RATELIMIT_HEADERS_ENABLED=True,
)
Session(app)
cache = Cache(app)
limiter = Limiter(get_remote_address, app=app)


@app.get("/pages/<name>")
@limiter.limit("100000 per day")
def page(name: str) -> dict[str, int]:
    """Counts everybody's views of this page, and this visitor's of all pages."""
    session["visits"] = session.get("visits", 0) + 1
    return {"views": cache.cache.inc(f"views:{name}"), "visits": session["visits"]}
