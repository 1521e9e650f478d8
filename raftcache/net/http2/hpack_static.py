"""HPACK's static table (RFC 7541, appendix A)."""

from typing import Final

_LINES: Final = """\
:authority
:method GET
:method POST
:path /
:path /index.html
:scheme http
:scheme https
:status 200
:status 204
:status 206
:status 304
:status 400
:status 404
:status 500
accept-charset
accept-encoding gzip, deflate
accept-language
accept-ranges
accept
access-control-allow-origin
age
allow
authorization
cache-control
content-disposition
content-encoding
content-language
content-length
content-location
content-range
content-type
cookie
date
etag
expect
expires
from
host
if-match
if-modified-since
if-none-match
if-range
if-unmodified-since
last-modified
link
location
max-forwards
proxy-authenticate
proxy-authorization
range
referer
refresh
retry-after
server
set-cookie
strict-transport-security
transfer-encoding
user-agent
vary
via
www-authenticate
"""


def _fields() -> tuple[tuple[bytes, bytes], ...]:
    """Returns the entries of HPACK's static table as `(name, value)` pairs, parsed from the text in this module."""
    pairs = [line.partition(" ") for line in _LINES.splitlines()]
    return tuple((name.encode(), value.encode()) for name, _, value in pairs)


STATIC_TABLE: Final = _fields()
"""The name and value of each entry of HPACK's static table. HPACK's index 1 is element 0."""


STATIC_INDEX: Final = {field: index for index, field in enumerate(STATIC_TABLE, 1)}
STATIC_NAME_INDEX: Final = {field[0]: index for index, field in reversed(list(enumerate(STATIC_TABLE, 1)))}
"""The lowest index in HPACK's static table for each header name."""
