"""An `Observer` that ignores everything, for tests to subclass."""


class NoObserver:
    """An `Observer` whose methods do nothing."""

    __slots__ = ()

    def event(self, name: str, **fields: object) -> None:
        del name, fields

    def synced(self, took_ns: int) -> None:
        del took_ns

    def wrote(self, *, entries: int, commands: int, written_bytes: int) -> None:
        del entries, commands, written_bytes

    def applied(self, took_ns: int, commands: int) -> None:
        del took_ns, commands

    def flushed(self, took_ns: int) -> None:
        del took_ns

    def replicated(self, took_ns: int) -> None:
        del took_ns

    def confirmed(self, took_ns: int) -> None:
        del took_ns

    def awaited_caches(self, took_ns: int, *, grace: bool) -> None:
        del took_ns, grace
