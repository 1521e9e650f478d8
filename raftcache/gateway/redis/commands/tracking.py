"""The commands for client-side caching: CLIENT TRACKING, CACHING, TRACKINGINFO and GETREDIR."""

from functools import partial
from typing import Final

from raftcache.gateway.redis.commands.definition import gateway_command
from raftcache.gateway.redis.dispatch.client import RedisClient
from raftcache.gateway.redis.tracking.client import TrackingOptions, may_redirect
from raftcache.redis.protocol.replies import SYNTAX_ERROR, CommandError, keyword, set_reply, text
from raftcache.redis.runtime.command_table import RedisCommand, RequiredRight
from raftcache.redis.runtime.pacing import DeferredReply
from raftcache.redis.runtime.syntax import NO_ARGUMENTS, OPTIONS, ArgumentReader, one

PREFIXES_MAX: Final = 128
"""The most key prefixes that one client may track. Each changed key is compared with all of them, in about 1 us."""
PREFIXES_BYTES_MAX: Final = 16 << 10
"""The most bytes of key prefixes that one client may track. It is small because no other limit counts their memory."""

_SWITCH_MODE: Final = (
    "ERR You can't switch {} before disabling tracking for this client, and then re-enabling it with a different mode."
)


def _tracking(client: RedisClient, switch: bytes, reader: ArgumentReader) -> object:
    """Runs CLIENT TRACKING, which switches invalidation messages on or off, or changes their options."""
    options = _parse_options(client, reader)
    if switch == b"OFF":
        client.stop_tracking()
        return "OK"
    if switch != b"ON":
        raise CommandError(SYNTAX_ERROR)
    old = None if client.tracking is None else client.tracking.options
    _check_mode(options, old=old)
    if options.bcast:
        options.prefixes = _merge_prefixes(options.prefixes, existing=() if old is None else old.prefixes)
    client.tracking = client.tracker.enable(client, options)
    return DeferredReply(partial(client.tracker.confirm, client.tracking))


def _parse_options(client: RedisClient, options: ArgumentReader) -> TrackingOptions:
    """Parses the options of a CLIENT TRACKING that `client` has sent. Raises: `CommandError` for an invalid one."""
    flags: set[bytes] = set()
    prefixes: list[bytes] = []
    redirect = 0
    while options.left():
        if flag := options.accept_any((b"BCAST", b"OPTIN", b"OPTOUT", b"NOLOOP")):
            flags.add(flag)
        elif options.accept(b"PREFIX"):
            prefixes.append(options.take())
        elif not options.accept(b"REDIRECT", 1):
            raise CommandError(SYNTAX_ERROR)
        elif redirect:
            raise CommandError("ERR A client can only redirect to a single other client")
        else:
            redirect = options.integer()
            receiver = client.services.connected.get(redirect)
            if receiver is None or not may_redirect(client, receiver=receiver):
                raise CommandError("ERR The client ID you want redirect to does not exist")
    return TrackingOptions(
        b"BCAST" in flags, b"OPTIN" in flags, b"OPTOUT" in flags, b"NOLOOP" in flags, redirect, tuple(prefixes)
    )


def _check_mode(new: TrackingOptions, *, old: TrackingOptions | None) -> None:
    """Raises `CommandError` if the options `new` contradict each other, or the options `old` that are in effect."""
    if new.prefixes and not new.bcast:
        raise CommandError("ERR PREFIX option requires BCAST mode to be enabled")
    if old is not None and old.bcast != new.bcast:
        raise CommandError(_SWITCH_MODE.format("BCAST mode on/off"))
    if new.bcast and (new.optin or new.optout):
        raise CommandError("ERR OPTIN and OPTOUT are not compatible with BCAST")
    if new.optin and new.optout:
        raise CommandError("ERR You can't specify both OPTIN mode and OPTOUT mode")
    if old is not None and ((new.optin and old.optout) or (new.optout and old.optin)):
        raise CommandError(_SWITCH_MODE.format("OPTIN/OPTOUT mode"))


def _merge_prefixes(added: tuple[bytes, ...], *, existing: tuple[bytes, ...]) -> tuple[bytes, ...]:
    """Returns a client's sorted key prefixes after CLIENT TRACKING BCAST adds `added` to `existing`. An empty `added`
    means all keys.

    Raises: `CommandError` if there are too many prefixes, or one prefix begins with another.
    """
    if len(added + existing) > PREFIXES_MAX or sum(map(len, added + existing)) > PREFIXES_BYTES_MAX:
        raise CommandError(
            f"ERR a client may track at most {PREFIXES_MAX} prefixes, with {PREFIXES_BYTES_MAX} bytes in total"
        )
    overlapping = _overlapping(added + existing)
    for position, prefix in enumerate(added):
        if prefix not in overlapping:
            continue
        for which, others in (("an existing", existing), ("another provided", added[position + 1 :])):
            for other in others:
                if prefix.startswith(other) or other.startswith(prefix):
                    raise CommandError(
                        f"ERR Prefix '{text(prefix)}' overlaps with {which} prefix '{text(other)}'. "
                        "Prefixes for a single client must not overlap."
                    )
    return tuple(sorted({*existing, *(added or [b""])}))


def _overlapping(prefixes: tuple[bytes, ...]) -> set[bytes]:
    """Returns all `prefixes` that overlap with another, such as both `user` and `user:1`."""
    found: set[bytes] = set()
    shorter: bytes | None = None
    # In sorted order, a prefix is directly followed by all that begin with it.
    for prefix in sorted(prefixes):
        if shorter is not None and prefix.startswith(shorter):
            found.update((shorter, prefix))
        else:
            shorter = prefix
    return found


def _caching(client: RedisClient, answer: bytes) -> object:
    """Runs CLIENT CACHING, which decides whether the reads of the next command or transaction are tracked."""
    tracking = client.tracking
    if tracking is None:
        raise CommandError(
            "ERR CLIENT CACHING can be called only when the client is in tracking mode with OPTIN or OPTOUT mode enabled"
        )
    if answer not in (b"YES", b"NO"):
        raise CommandError(SYNTAX_ERROR)
    mode, is_on = ("OPTIN", tracking.options.optin) if answer == b"YES" else ("OPTOUT", tracking.options.optout)
    if not is_on:
        raise CommandError(f"ERR CLIENT CACHING {text(answer)} is only valid when tracking is enabled in {mode} mode.")
    tracking.caching = True
    return "OK"


def _get_redirect(client: RedisClient) -> object:
    """Runs CLIENT GETREDIR. Returns the id given to REDIRECT, 0 without that option, or -1 without tracking."""
    return -1 if client.tracking is None else client.tracking.options.redirect


def _tracking_info(client: RedisClient) -> object:
    """Runs CLIENT TRACKINGINFO, which returns the flags, the redirection and the prefixes of the client's tracking."""
    tracking, flags = client.tracking, {b"off": True}
    if tracking is not None:
        options = tracking.options
        flags = {
            b"on": True,
            b"bcast": options.bcast,
            b"optin": options.optin,
            b"caching-yes": options.optin and tracking.caching,
            b"optout": options.optout,
            b"caching-no": options.optout and tracking.caching,
            b"noloop": options.noloop,
            b"broken_redirect": tracking.is_redirect_broken,
        }
    return {
        b"flags": set_reply([name for name, is_set in flags.items() if is_set], client.protocol),
        b"redirect": _get_redirect(client),
        b"prefixes": [] if tracking is None else list(tracking.options.prefixes),
    }


_FLAGS: Final = "noscript loading stale"

COMMANDS: Final[list[RedisCommand]] = [
    gateway_command(
        "client|tracking", _FLAGS, one(keyword) + OPTIONS, _tracking, RequiredRight.USER, in_multi="between"
    ),
    gateway_command("client|caching", _FLAGS, one(keyword), _caching, RequiredRight.USER, in_multi="between"),
    gateway_command("client|getredir", _FLAGS, NO_ARGUMENTS, _get_redirect, RequiredRight.USER),
    gateway_command("client|trackinginfo", _FLAGS, NO_ARGUMENTS, _tracking_info, RequiredRight.USER),
]
