"""The options of Redis 7.2 and 7.4, which cannot be compared with the Redis 7.0 that other tests use."""

from tests.framework.gateway.redis_servers import RedisServers


def test_withscore_and_novalues_change_the_reply() -> None:
    """ZRANK adds the score, and HSCAN leaves out the values."""
    servers = RedisServers(1)
    wire = servers.connect(servers.nodes[1])
    wire.pipeline("ZADD z 1.5 a 2 b", "HSET h f 1 g 2")
    expected = {
        "ZRANK z a WITHSCORE": [0, b"1.5"],
        "ZREVRANK z a withscore": [1, b"1.5"],
        "ZRANK z c WITHSCORE": None,
        "ZRANK z a x": "ERR syntax error",
        "HSCAN h 0 NOVALUES MATCH f": [b"0", [b"f"]],
        "HSCAN h 0 MATCH NOVALUES": [b"0", []],
        "ZSCAN z 0 NOVALUES": "ERR NOVALUES option can only be used in HSCAN",
    }
    assert expected == {command: wire.call(command) for command in expected}


def test_maxage_closes_only_older_connections() -> None:
    """CLIENT KILL takes the age in seconds."""
    servers = RedisServers(1)
    old = servers.connect(servers.nodes[1])
    servers.nodes.tick(11)
    assert 1 == servers.connect(servers.nodes[1]).call("CLIENT KILL MAXAGE 1 SKIPME no")
    assert old.closed
