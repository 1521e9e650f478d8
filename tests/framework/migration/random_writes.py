"""Random forms of every write command, and threads that send writes.

In a form, `a|b` is a choice, `[a]` is optional, `_` joins the words of an alternative, and a name in lower case is a random
value of that kind. Many commands fail or change nothing, which a follower must cope with too.

Three forms are left out, because what Redis 8.8 sends for them does not determine their effect: XDELEX with DELREF, an exact
MAXLEN with ACKED, and `MINID ~` with DELREF or ACKED.
"""

import itertools
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from random import Random

from redis import Redis

from tests.framework.gateway.redis_data import connect

FORMS = """
SET str word [NX|XX] [GET] [EX_s|PX_ms|EXAT_at|PXAT_atms|KEEPTTL]
SET str word IFEQ word [PX_ms]
SET num int [PX_ms]
SETNX str word; SETEX str s word; PSETEX str ms word; GETSET str word; GETDEL str
GETEX str EX_s|PX_ms|EXAT_at|PXAT_atms|PERSIST
MSET str word num int; MSETNX str word str word; MSETEX 2 str word str word [NX|XX] [PX_ms|EX_s|KEEPTTL]
APPEND str word; SETRANGE str small word; DELIFEQ str word; DELEX str [IFEQ_word|IFNE_word]
INCR num; INCRBY num int; DECR num; DECRBY num int; INCRBYFLOAT num float; INCREX num [BYINT_int] [PX_ms|PERSIST]
SETBIT bits offset 0|1; BITOP AND|OR|XOR|DIFF|DIFF1|ANDOR|ONE bits bits bits [bits]; BITOP NOT bits bits
BITFIELD bits [OVERFLOW_SAT] SET|INCRBY i5|u9 offset int
PFADD hll word word int; PFMERGE hll hll hll; PFCOUNT hll [hll]
LPUSH|RPUSH list word word word; LPUSHX|RPUSHX list word; LPOP|RPOP list [small]; LMPOP 2 list list LEFT|RIGHT [COUNT_2]
LMOVE list list LEFT|RIGHT LEFT|RIGHT; RPOPLPUSH list list; LSET list int word; LINSERT list BEFORE|AFTER word word
LTRIM list small int; LREM list int word; LMOVEM list list LEFT|RIGHT LEFT|RIGHT COUNT|EXACTLY 2 OBO|BULK
BLPOP|BRPOP list list 0.001; BLMPOP 0.001 1 list LEFT; BLMOVE list list LEFT RIGHT 0.001; BRPOPLPUSH list list 0.001
HSET|HMSET hash field int field int field word; HSETNX hash field word; HDEL hash field
HINCRBY hash field int; HINCRBYFLOAT hash field float; HGETDEL hash FIELDS 2 field field
HEXPIRE hash s [NX|XX|GT|LT] FIELDS 1_field|2_field_field; HPEXPIRE hash ms [NX|XX|GT|LT] FIELDS 1_field|3_field_field_field
HEXPIREAT hash at FIELDS 1 field; HPEXPIREAT hash atms [XX] [GT|LT] FIELDS 2 field field; HPERSIST hash FIELDS 2 field field
HGETEX hash EX_s|PX_ms|PXAT_atms|PERSIST FIELDS 2 field field
HSETEX hash [FNX|FXX] [EX_s|PX_ms|PXAT_atms|KEEPTTL] FIELDS 2 field int field word
SADD set word word int; SREM set word; SPOP set [small]; SMOVE set set word; SINTERSTORE|SUNIONSTORE|SDIFFSTORE set set set
ZADD zset [NX|XX|GT|LT] [CH] float word int word; ZADD zset INCR float word; ZINCRBY zset float word; ZREM zset word
ZRANGESTORE zset zset 0 int [REV]; ZREMRANGEBYRANK zset small small; ZREMRANGEBYSCORE zset float float
ZADD lex 0 word 0 word; ZREMRANGEBYLEX lex (b (d
ZPOPMIN|ZPOPMAX zset [small]; ZMPOP 1 zset MIN|MAX; BZPOPMIN|BZPOPMAX zset 0.001; BZMPOP 0.001 1 zset MIN
ZINTERSTORE|ZUNIONSTORE zset 2 zset set [WEIGHTS_0.5_1] [AGGREGATE_MIN|AGGREGATE_COUNT]
ZDIFFSTORE zset 2 zset zset; ZMOVE zset zset MIN|MAX|BYSCORE_0_5 [COUNT_2]; ZMOVEMEMBER zset zset [NX|XX] MEMBERS 2 word word
GEOADD geo float float word float float word; GEOSEARCHSTORE geo geo FROMLONLAT 0 0 BYRADIUS 700 km
GEOSEARCHSTORE geo geo BYPOLYGON 3 -9.1 -9.1 9.1 -8.1 0.1 9.1
GEORADIUS geo 0 0 700 km STORE_geo|STOREDIST_zset; GEORADIUSBYMEMBER geo word 500 km STORE geo
XADD stream [NOMKSTREAM] [MAXLEN_20|MAXLEN_~_9|MAXLEN_~_5_LIMIT_100|MINID_~_id] *|0-* field word
XADD stream 0-* field word; XTRIM stream MAXLEN|MINID [~] small; XTRIM stream MAXLEN ~ 3 LIMIT 50; XDEL stream id; XSETID stream id
XADD stream KEEPREF|DELREF|ACKED MAXLEN ~ 9 0-* field word; XTRIM stream MAXLEN_~_3|MINID_id KEEPREF|DELREF|ACKED
XDELEX stream [KEEPREF|ACKED] IDS 2 id id; XACKDEL stream group [KEEPREF|DELREF|ACKED] IDS 3 id id id
XGROUP CREATE stream group 0|$ [MKSTREAM]; XGROUP SETID stream group 0|$; XGROUP CREATECONSUMER|DELCONSUMER stream group field
XGROUP DESTROY stream group; XREADGROUP GROUP group field COUNT 2 [NOACK] STREAMS stream >; XACK stream group id id
XCLAIM stream group field 0 id id [JUSTID] [FORCE]; XAUTOCLAIM stream group field 0 0 COUNT 2 [JUSTID]
SORT list ALPHA [DESC] STORE list; SORT set ALPHA LIMIT 0 3 STORE list
DEL|UNLINK any [any]; RENAME|RENAMENX pair; COPY pair [DB_db] [REPLACE]; MOVE any db; RESTORE dump REPLACE
EXPIRE any s [NX|XX|GT|LT]; PEXPIRE any ms [NX|XX|GT|LT]; EXPIREAT any at; PEXPIREAT any atms [GT|LT]; PERSIST any
EVAL script 2 num list; EVALSHA word 0; FCALL bump 1 num; PUBLISH word word; SPUBLISH word word; SELECT db
"""
RARE_FORMS = "FLUSHDB [ASYNC]; FLUSHALL; SWAPDB db db; FUNCTION LOAD [REPLACE] library; FUNCTION DELETE|FLUSH [lib]"
DATABASES = (0, 1, 5)
SHORT_TTL_MS_MAX = 3000
"""A TTL is either at most this, or at least an hour."""

_KEY_KINDS = ("str", "num", "bits", "hll", "list", "hash", "set", "zset", "lex", "geo", "stream")
_SCRIPT = "redis.call('incr', KEYS[1]) redis.call('pexpire', KEYS[1], 900) return redis.call('rpush', KEYS[2], math.random(9))"
_LIBRARY = (
    "#!lua name=lib\nredis.register_function('bump', function(keys) return redis.call('incrby', keys[1], %d) end)"
)


def forms_of(text: str) -> list[list[str]]:
    return [form.split() for line in text.splitlines() for form in line.split(";") if form]


class RandomWrites:
    """Makes commands from the forms. `client` is the connection that will send them."""

    def __init__(self, seed: int, client: Redis, keys_per_kind: int = 12) -> None:
        self._random = Random(seed)
        self._client = client
        self._keys_per_kind = keys_per_kind
        self._forms = forms_of(FORMS)

    def commands(self, count: int) -> list[list[object]]:
        """Returns about `count` commands, some of which are in a MULTI."""
        commands = [self.command(self._random.choice(self._forms)) for _ in range(count)]
        return [*commands[:-4], ["MULTI"], *commands[-4:], ["EXEC"]]

    def rare_command(self) -> list[object]:
        return self.command(self._random.choice(forms_of(RARE_FORMS)))

    def command(self, form: list[str]) -> list[object]:
        chosen = [each.strip("[]") for each in form if not each.startswith("[") or self._random.random() < 0.5]
        names = [name for each in chosen for name in self._random.choice(each.split("|")).split("_")]
        return [word for name in names for word in self._words(name)]

    def _key(self, kind: str) -> str:
        return f"{kind}:{self._random.randrange(self._keys_per_kind)}"

    def _words(self, name: str) -> list[object]:
        choice, between = self._random.choice, self._random.randint
        kind = name if name in _KEY_KINDS else choice(_KEY_KINDS)
        if name in (kind, "any", "pair"):
            return [self._key(kind) for _ in range(2 if name == "pair" else 1)]
        ttl_ms = choice((between(1, SHORT_TTL_MS_MAX - 1000), between(3_600_000, 9_000_000)))
        if name == "dump":
            return [self._key(kind), choice((0, ttl_ms)), self._client.execute_command("DUMP", self._key(kind)) or ""]
        values = {
            "word": choice(("a", "b", "c", "d", "e", "", "FIELDS", b"\xff\r\n")),
            "field": choice("fghij"),
            "group": choice("xy"),
            "int": between(-9, 9),
            "small": between(0, 4),
            "offset": choice((between(0, 99), 200_000)),
            "float": between(-36, 36) / 4,
            "id": f"0-{between(1, 30)}",
            "db": choice(DATABASES),
            "ms": ttl_ms,
            "s": ttl_ms // 1000 + 1,
            "atms": round(time.time() * 1000) + ttl_ms - 100,
            "at": int(time.time()) + ttl_ms // 1000,
            "script": _SCRIPT,
            "library": _LIBRARY % between(1, 9),
        }
        return [values.get(name, name)]


@contextmanager
def sending(port: int, batch: Callable[[int], Iterable[Sequence[object]]], pause_seconds: float) -> Iterator[list[int]]:
    """Sends `batch(0)`, `batch(1)` and so on to a server, at intervals of `pause_seconds`, while the `with` block runs.
    Error replies are ignored. The list that it yields has the number of commands in each batch so far.
    """
    stopped, sizes, failures = threading.Event(), list[int](), list[BaseException]()

    def send() -> None:
        began = time.monotonic()
        try:
            with connect(port) as client:
                for number in itertools.count():
                    with client.pipeline(transaction=False) as pipeline:
                        for command in batch(number):
                            pipeline.execute_command(*command)
                        sizes.append(len(pipeline.execute(raise_on_error=False)))
                    if stopped.wait(began + (number + 1) * pause_seconds - time.monotonic()):
                        return
        except Exception as error:  # noqa: BLE001 - the test's thread raises it
            failures.append(error)

    thread = threading.Thread(target=send)
    thread.start()
    try:
        yield sizes
    finally:
        stopped.set()
        thread.join()
    if failures:
        raise failures[0]
