// An Express site with its counters, its sessions and its rate limit in raftcache. Only REDIS_URL knows that it is not Redis.
// It uses both of the usual clients, each with a library that is built on it.
//
//     npm ci && node site.mjs

import { RedisStore } from "connect-redis";
import express from "express";
import session from "express-session";
import Redis from "ioredis";
import { RateLimiterRedis } from "rate-limiter-flexible";
import { createClient } from "redis";

const url = process.env.REDIS_URL ?? "redis://127.0.0.1:7403";
const client = await createClient({ url }).on("error", console.error).connect();
const limiter = new RateLimiterRedis({ storeClient: new Redis(url), points: 100_000, duration: 86_400 });

const app = express();
app.use(session({ store: new RedisStore({ client }), secret: "only an example", resave: false, saveUninitialized: false }));
app.use((request, response, next) =>
  limiter.consume(request.ip).then(
    ({ remainingPoints }) => {
      response.set("X-RateLimit-Remaining", remainingPoints);
      next();
    },
    (refusal) => (refusal instanceof Error ? next(refusal) : response.sendStatus(429)),
  ),
);

// Counts everybody's views of this page, and this visitor's of all pages.
app.get("/pages/:name", async (request, response) => {
  request.session.visits = (request.session.visits ?? 0) + 1;
  response.json({ views: await client.incr(`views:${request.params.name}`), visits: request.session.visits });
});

app.listen(process.argv[2] ?? 8000, "127.0.0.1");
