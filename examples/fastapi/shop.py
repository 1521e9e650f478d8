"""A FastAPI application whose routes return pydantic models, and are cached in raftcache with one decorator each."""

import os
import sqlite3
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from datetime import UTC, datetime
from decimal import Decimal
from typing import Annotated

from fastapi import Depends, FastAPI, Header, HTTPException
from pydantic import BaseModel

import raftcache
from raftcache import cached

rc = raftcache.AsyncClient(os.environ.get("RAFTCACHE_ENDPOINTS", "127.0.0.1:7400"))
PRICES = {"tea": Decimal("2.50"), "coffee": Decimal("3.20")}


class Product(BaseModel):
    """A product with its price. `loaded_at` shows when the route last ran."""

    name: str
    price: Decimal
    loaded_at: datetime


class User(BaseModel):
    """The user who has sent a request."""

    name: str


@asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[None]:
    """Closes the client when the application stops."""
    async with rc:
        yield


app = FastAPI(lifespan=lifespan)


async def current_user(x_user: Annotated[str, Header()]) -> User:
    """Stands in for authentication. A real application would verify a token here."""
    return User(name=x_user)


async def database() -> AsyncIterator[sqlite3.Connection]:
    """Stands in for the database session of one request."""
    with closing(sqlite3.connect(":memory:")) as connection:
        connection.execute("CREATE TABLE carts (user, product)")
        connection.execute("INSERT INTO carts VALUES ('ada', 'tea'), ('grace', 'coffee')")
        yield connection


def load_product(name: str) -> Product:
    """Returns the product with this name, or responds with 404."""
    if name not in PRICES:
        raise HTTPException(404, f"there is no product {name}")
    return Product(name=name, price=PRICES[name], loaded_at=datetime.now(UTC))


# `@cached` goes below the route's decorator, so that FastAPI calls the cached function.
@app.get("/products/{name}")
@cached(rc, ttl=300)
async def product(name: str) -> Product:
    """Returns one product."""
    return load_product(name)


# A connection cannot be part of a key, so `key` names what the result depends on. Without the user in it, everybody
# would get the same cart.
@app.get("/cart")
@cached(rc, ttl=300, key="cart:{user.name}", tags=["prices"])
async def cart(
    user: Annotated[User, Depends(current_user)], db: Annotated[sqlite3.Connection, Depends(database)]
) -> list[Product]:
    """Returns the products in the user's cart."""
    return [load_product(name) for (name,) in db.execute("SELECT product FROM carts WHERE user = ?", [user.name])]


@app.put("/products/{name}")
async def set_price(name: str, price: Decimal) -> None:
    """Changes a price, and then invalidates the results that contain it."""
    PRICES[name] = price
    await product.invalidate(name)
    await rc.invalidate_tag("prices")
