"""The libraries `struct`, `cmsgpack` and `cjson` give the results and errors of Redis for random input."""

import json
import random
import socket

import pytest

from tests.framework.gateway.redis_comparison import Comparison

ROUNDS = [150, pytest.param(5_000, marks=pytest.mark.long)]
# Shows values exactly, also tables whose order of keys differs. `try` keeps the name of a function in its errors.
PRELUDE = """
local function show(v)
  if type(v) == 'number' then return ('%.17g'):format(v) end
  if type(v) ~= 'table' then return type(v) == 'userdata' and 'null' or tostring(v) end
  local r = {} for k, each in pairs(v) do r[#r + 1] = show(k) .. '=' .. show(each) end
  table.sort(r) return '{' .. table.concat(r, ',') .. '}'
end
local function try(f) return show{pcall(f)} end
"""
NUMBERS = (
    "0 1 -1 3 -2.7 200 -129 70000 2^31 -2^31-1 2^53+2 -2^53 2^62+2^10 0.1 0.5 1+2^-24 1+3*2^-24 2-2^-25 2^-149 2^-150 1e-40 "
    "2^-126 '12'"
)
FLOATS = "2^63 2^128 2^128-2^103 1e300 1e-310 1/0 -1/0"
"""Not for integers: C leaves some of their conversions undefined."""
OPTIONS = "b B h H l L T i I i1 I2 i3 I5 i7 i8 I16 f d f d c c3 Bc0 Lc0 s x < > > ! !2 !4"
MISTAKES = r"""
struct.pack()|struct.pack('b')|struct.pack('b', 'x')|struct.pack('c', {})|struct.pack('c3', 'a')|struct.pack('z', 1)
struct.pack('i33', 1)|struct.pack('!3')|struct.pack('!0')|struct.pack('c9999999999')|struct.pack('b2', 1)|struct.pack('=')
struct.pack('b\0z', 1)|struct.pack('s', 12)|struct.pack('i0', 1)|struct.pack('L', 2^63)|struct.size()|struct.size('z 1')
struct.size('?')|struct.unpack('b')|struct.unpack('b', 'a', 0)|struct.unpack('b', 'a', -1)|struct.unpack('b', 'a', 'x')
struct.unpack('', 'a', 9)|struct.unpack('c0', 'a')|struct.unpack('cc0', 'ab')|struct.unpack('cc0', '1b')|struct.unpack('bc0', '\255a')
struct.unpack('s', 'a')|struct.unpack('b', 12, 2.5)|struct.unpack('>fd', '\127\192\0\0\255\248\0\0\0\0\0\0')
struct.pack('fd', struct.unpack('fd', '\0\0\0\128\0\0\0\0\0\0\0\128'))|struct.pack('fd', 0/0, 0/0)|cmsgpack.pack(0/0)
cmsgpack.unpack_one()|cmsgpack.unpack_one('')|cmsgpack.unpack_one('\1\2')|cmsgpack.unpack_one('\1\2', 1)|cmsgpack.unpack_one('\1', 2)
cmsgpack.unpack_one('\1', -1)|cmsgpack.unpack_one('\1', 'x')|cmsgpack.unpack_limit('\1')|cmsgpack.unpack_limit('\1\2\3', 2)
cmsgpack.unpack_limit('\1\2\3', 0)|cmsgpack.unpack_limit('\1\2\3', 0, 1)|cmsgpack.unpack_limit('\1\192\3', 9, 1)
cjson.decode('"a\\"')|cjson.decode('"\\u12"')|cjson.decode('"\\u12345\\nabcde\\\\"')|cjson.decode('["\\q", 1]')
cjson.decode('{ "a\\n" : 1 , "":[ ] }')|cjson.decode('[1"a"]')|cjson.encode({[1.5]={{}, {1}}})
"""
SETTINGS = """
j.encode_sparse_array()|j.encode_sparse_array('on', 3.5, '4')|j.encode_sparse_array(nil, -1)|j.encode_sparse_array(1, 2, 3, 4)
j.encode_sparse_array(true), j.encode({[20]=1}), j.encode({[5]=1})|j.encode_sparse_array(false, 0), j.encode({[20]=1})
j.encode_max_depth(1), j.encode({1}), j.encode({{}})|j.decode_max_depth(1), j.decode('[[]]')|j.encode_max_depth('x')
j.encode_number_precision(3), j.encode({1234.5, {[0.12345]=1}})|j.encode_number_precision(15)|j.encode_keep_buffer('off')
j.encode_invalid_numbers(true), j.encode({1/0, -1/0, 0/0})|j.encode_invalid_numbers('null'), j.encode(0/0)|j.encode_keep_buffer('null')
j.decode_invalid_numbers(false), j.decode('[0, -1.5e3]')|j.decode_invalid_numbers(false), j.decode('0x10')|j.decode('[0x10, inf]')
j.decode_invalid_numbers(false), j.decode('inf')|j.encode_keep_buffer({})|j._NAME, j._VERSION, j.null == cjson.null
j.encode_number_precision(1), cjson.encode(0.25), j.new().encode(0.25)
"""


def check(both: Comparison, *bodies: str, data: bytes = b"") -> None:
    """Asserts that each of these function bodies has the same results or error as in Redis. `ARGV[1]` is `data`."""
    tries = ", ".join(f"try(function() {body} end)" for body in bodies)
    both.check([b"EVAL", f"{PRELUDE} return {{{tries}}}".encode(), b"0", data])


def test_mistakes_and_edge_cases_are_those_of_redis(redis: socket.socket) -> None:
    """The errors name the same argument in the same words."""
    both = Comparison(redis)
    for line in MISTAKES.strip().splitlines():
        check(both, *[f"return {{{call}}}" for call in line.split("|")])


def test_settings_of_cjson_are_those_of_redis(redis: socket.socket) -> None:
    """Each instance of the library has its own."""
    both = Comparison(redis)
    for line in SETTINGS.strip().splitlines():
        check(both, *[f"local j = cjson.new() return {{{calls}}}" for calls in line.split("|")])


@pytest.mark.slow
@pytest.mark.parametrize("rounds", ROUNDS)
def test_struct_is_that_of_redis(redis: socket.socket, rounds: int) -> None:
    """Random formats have the same size, pack to the same bytes, and unpack those and random bytes alike."""
    draw, both = random.Random(rounds), Comparison(redis)
    for _ in range(rounds):
        options, values = draw.choices(OPTIONS.split(), k=draw.randint(1, 5)), [""]
        for option in options:
            if option in ("Bc0", "Lc0"):
                values += ["5", "'he\\0lo'"]
            elif option[0] in "cs":
                values.append("'text'")
            elif option[0].isalpha() and option != "x":
                values.append(draw.choice((f"{NUMBERS} {FLOATS}" if option in "fd" else NUMBERS).split()))
        form = repr("".join(options))
        pack = f"struct.pack({form}{', '.join(values)})"
        calls = [pack, f"struct.size({form})", f"struct.unpack({form}, {pack})", f"struct.unpack({form}, ARGV[1], 2)"]
        check(both, *[f"return {{{call}}}" for call in calls], data=draw.randbytes(30))


def document(draw: random.Random, depth: int) -> object:
    """Returns a random value that JSON can hold. An object has one key at most, so that its encoding is fixed."""
    text = "".join(draw.choices('ab1u"\\\\/\n\1é漢😀', k=draw.choice([0, 2, 5, 40])))
    kind = draw.randrange(5 if depth else 3)
    if kind == 3:
        return [document(draw, depth - 1) for _ in range(draw.choice([0, 1, 3, 17 if depth == 1 else 2]))]
    if kind == 4:
        return {text: document(draw, depth - 1)}
    number = draw.choice([1, -1]) * draw.choice(
        [draw.getrandbits(draw.randrange(1, 62)), draw.random(), 0.25, 1e-40, 1e39]
    )
    return [text, number, draw.choice([True, False, None])][kind]


@pytest.mark.slow
@pytest.mark.parametrize("rounds", ROUNDS)
def test_cjson_and_cmsgpack_are_those_of_redis(redis: socket.socket, rounds: int) -> None:
    """Random documents are decoded and encoded alike, and a truncated MessagePack is refused alike."""
    draw, both = random.Random(rounds), Comparison(redis)
    value = "cjson.decode(ARGV[1])"
    packed = f"cmsgpack.pack({value})"
    calls = [
        value,
        f"cjson.encode({value})",
        packed,
        f"cmsgpack.unpack({packed})",
        f"cmsgpack.unpack({packed}:sub(1, -2))",
    ]
    for _ in range(rounds):
        data = json.dumps(document(draw, 3), ensure_ascii=draw.random() < 0.7, indent=draw.choice([None, 1]))
        check(both, *[f"return {{{call}}}" for call in calls], data=data.encode())
