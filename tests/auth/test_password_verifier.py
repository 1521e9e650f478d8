"""Passwords are hashed once, guessing is slowed per host and user, and nobody is locked out by another."""

from functools import partial

import pytest

from raftcache.auth.password_verifier import (
    ATTEMPTS_PER_HOST_MAX,
    ATTEMPTS_WAITING_MAX,
    DELAY_NS_MAX,
    FORGET_FAILURES_NS,
    PAIRS_MAX,
    PasswordVerifier,
)
from raftcache.net.addresses import host_of
from tests.framework.auth import ManualHashScheduler, cheap_hash, password_of
from tests.framework.fakes.clock import ManualClock

GUESSER, OTHER = "192.0.2.1", "192.0.2.2"


class Bench:
    """A verifier for users whose password is `password_of` their name. Names that begin with `no` are not users."""

    def __init__(self) -> None:
        self.clock, self.scheduler = ManualClock(), ManualHashScheduler()
        self.verifier = PasswordVerifier(self.clock, self.scheduler)
        self.hashes: dict[str, tuple[str, ...]] = {}
        self.results: list[tuple[str, bool]] = []
        self.port = 1000

    def begin(self, host: str, user: str, password: bytes | None = None) -> str:
        """Starts a sign-in from a new port, and returns `yes`, `no`, `waits` or `refused`."""
        if user not in self.hashes:
            self.hashes[user] = () if user.startswith("no") else (cheap_hash(password_of(user)),)
        self.port += 1
        arguments = (f"{host}:{self.port}", user, password or password_of(user), self.hashes[user])
        if (known := self.verifier.cached_result(*arguments)) is not None:
            return "yes" if known else "no"
        return "waits" if self.verifier.verify(*arguments, partial(self._on_result, user)) else "refused"

    def _on_result(self, user: str, matched: str) -> None:
        self.results.append((user, bool(matched)))

    def delay_ns(self, host: str, user: str, password: bytes | None = None) -> int:
        """Runs a sign-in to its end, and returns for how long it was delayed."""
        self.scheduler.delays_ns.clear()
        self.begin(host, user, password)
        self.scheduler.run()
        return self.scheduler.delays_ns[0] if self.scheduler.delays_ns else 0


@pytest.fixture
def bench() -> Bench:
    return Bench()


def test_thousand_connections_of_ten_users_cost_ten_hashes(bench: Bench) -> None:
    """They share checks even from different hosts, none is delayed, and later ones are answered at once."""
    assert {"waits"} == {bench.begin(f"192.0.2.{number % 7}", f"user{number % 10}") for number in range(1000)}
    bench.scheduler.run()
    assert (10, 1000, {0}) == (
        bench.scheduler.hashed,
        sum(ok for _, ok in bench.results),
        set(bench.scheduler.delays_ns),
    )
    assert "yes" == bench.begin(OTHER, "user3")


def test_guesses_are_delayed_for_their_host_and_user_alone(bench: Bench) -> None:
    """The right password waits too, and works; it does not clear the record, but a quiet minute does."""
    bench.delay_ns(OTHER, "ada")
    delays = [bench.delay_ns(GUESSER, "ada", b"guess %d" % number) for number in range(8)]
    assert [0, 0, 0, 125, 250, 500, 1000, 1000] == [each // 1_000_000 for each in delays]
    assert (0, 0) == (bench.delay_ns(OTHER, "ada"), bench.delay_ns(GUESSER, "bob"))
    for _ in range(2):
        assert (DELAY_NS_MAX, ("ada", True)) == (bench.delay_ns(GUESSER, "ada"), bench.results[-1])
    bench.clock.advance_ns(FORGET_FAILURES_NS + 1)
    assert "yes" == bench.begin(GUESSER, "ada")


def test_parallel_guesses_get_no_quick_yes(bench: Bench) -> None:
    """Guesses count while they wait, and only so many may wait. Other hosts are not affected."""
    bench.delay_ns(OTHER, "ada")
    outcomes = [bench.begin(GUESSER, "ada", b"guess %d" % number) for number in range(100)]
    assert ATTEMPTS_WAITING_MAX == outcomes.count("waits") == outcomes.index("refused")
    assert ("refused", "yes") == (bench.begin(GUESSER, "ada"), bench.begin(OTHER, "ada"))
    bench.scheduler.run()
    assert ("waits", 1) == (bench.begin(GUESSER, "ada"), bench.scheduler.hashed)


def test_program_with_an_old_password_delays_nobody(bench: Bench) -> None:
    """The same wrong password counts once, and is checked again when the user's passwords have changed."""
    assert {0} == {bench.delay_ns(GUESSER, "ada", b"the old one") for _ in range(50)}
    assert (1, 0) == (bench.scheduler.hashed, bench.delay_ns(GUESSER, "ada"))
    bench.hashes["ada"] += (cheap_hash(b"the old one"),)
    bench.delay_ns(GUESSER, "ada", b"the old one")
    assert ("ada", True) == bench.results[-1]


@pytest.mark.slow
def test_made_up_names_cost_no_hash_and_clear_no_record(bench: Bench) -> None:
    """They are refused after a timer, like a wrong password."""
    for number in range(7):
        bench.delay_ns(GUESSER, "ada", b"guess %d" % number)
    for number in range(PAIRS_MAX + 1):
        bench.delay_ns(GUESSER, f"nobody{number}")
    assert (7, 2, False) == (bench.scheduler.hashed, len(bench.scheduler.delays_ns), bench.results[-1][1])
    assert DELAY_NS_MAX == bench.delay_ns(GUESSER, "ada", b"one more")


def test_hosts_take_turns_at_hashing(bench: Bench) -> None:
    """A host with many waiting guesses does not keep another host's first sign-in waiting."""
    for number in range(30):
        bench.begin(GUESSER, f"user{number}", b"a guess")
    bench.begin(OTHER, "ada")
    bench.scheduler.run()
    assert bench.results.index(("ada", True)) <= 2


def fill_host(bench: Bench) -> None:
    """Makes `GUESSER` have as many attempts waiting as a host may, all for names that are made up."""
    for number in range(ATTEMPTS_PER_HOST_MAX):
        assert "waits" == bench.begin(GUESSER, f"nobody{number // ATTEMPTS_WAITING_MAX}", b"guess %d" % number)


@pytest.mark.slow
def test_host_at_its_limit_gets_no_free_guesses(bench: Bench) -> None:
    """If its wrong guesses were refused uncounted, it could try any number until one is answered with a quick yes."""
    bench.delay_ns(OTHER, "ada")
    fill_host(bench)
    for number in range(100):
        bench.begin(GUESSER, "ada", b"guess %d" % number)
    assert "refused" == bench.begin(GUESSER, "ada")


@pytest.mark.slow
def test_host_at_its_limit_locks_out_no_other_user(bench: Bench) -> None:
    """A neighbour behind the same proxy signs in, even if this node has never seen its password."""
    fill_host(bench)
    assert "waits" == bench.begin(GUESSER, "bob")
    bench.scheduler.run()
    assert ("bob", True) in bench.results


def test_delayed_guesses_do_not_keep_a_neighbour_waiting_for_the_thread(bench: Bench) -> None:
    """Another user on the guesser's host waits only for the few guesses that were not delayed."""
    for number in range(ATTEMPTS_WAITING_MAX):
        bench.begin(GUESSER, "ada", b"guess %d" % number)
    bench.begin(GUESSER, "bob")
    bench.scheduler.run()
    assert bench.results.index(("bob", True)) < 10


def test_repeating_a_delayed_guess_counts_against_the_host(bench: Bench) -> None:
    """Each repetition keeps a callback and its connection in memory, even if the client has gone."""
    for number in range(3):
        bench.begin(GUESSER, "ada", b"guess %d" % number)
    outcomes = [bench.begin(GUESSER, "ada", b"the same") for _ in range(ATTEMPTS_PER_HOST_MAX)]
    assert 3 == outcomes.count("refused")
    bench.scheduler.run()
    assert "waits" == bench.begin(GUESSER, "ada", b"another")


def test_ipv6_network_counts_as_one_host() -> None:
    """A machine usually owns a whole /64, and an IPv4 client of an IPv6 socket is its IPv4 address."""
    assert host_of("[2001:db8::1]:1") == host_of("[2001:db8::2:2]:2") != host_of("[2001:db8:0:1::1]:1")
    assert "192.0.2.1" == host_of("[::ffff:192.0.2.1]:1") == host_of("192.0.2.1:2")
