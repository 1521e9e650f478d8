"""Each port treats client certificates as its setting says, and no certificate is both a node's and a user's."""

import asyncio
import ssl
from dataclasses import replace
from pathlib import Path
from typing import Any

import grpc
import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from raftcache.config.settings import TlsSection
from raftcache.errors import ConfigError
from raftcache.server.system.dev_ca import create_authority, issue_client, issue_node
from raftcache.server.system.tls_files import load_node_tls
from raftcache.v1 import kv_pb2, kv_pb2_grpc
from tests.framework.gateway.grpc_server import witnessed
from tests.framework.network.certificates import SERVER_AND_CLIENT, Authority, Certificate

AUTHORITY = Authority()
NODE = AUTHORITY.issue("n1.nodes.test", usages=SERVER_AND_CLIENT)
OTHER_NODE = AUTHORITY.issue("n2.nodes.test", usages=SERVER_AND_CLIENT)
ADA = AUTHORITY.issue(
    "ada", more_names=[x509.UniformResourceIdentifier("spiffe://test/ada"), x509.RFC822Name("ada@example.com")]
)
STRANGER = Authority().issue("ada")


def settings(directory: Path, **changes: Any) -> TlsSection:
    """Returns settings with the certificate `NODE` on all ports, and one authority for nodes and clients."""
    (directory / "ca.crt").write_bytes(AUTHORITY.chain)
    pair, authority = NODE.write(directory / "node"), str(directory / "ca.crt")
    return replace(TlsSection(*pair, authority, "required", node_names="*.nodes.test"), **changes)


def names_of(tls: TlsSection, certificate: Certificate) -> tuple[str, ...]:
    """Returns the names under which `certificate` may sign in at a node with these settings."""
    return (
        load_node_tls(tls)
        .ports["redis"]
        .user_rule.names_of(x509.load_pem_x509_certificate(certificate.chain).public_bytes(Encoding.DER))
    )


def test_each_port_has_its_own_setting(tmp_path: Path) -> None:
    """The value for all ports holds where no exception names the port."""
    tls = settings(tmp_path, client_auth="required, redis=off, admin=optional")
    assert {
        "client": ssl.CERT_REQUIRED,
        "redis": ssl.CERT_NONE,
        "redis_cluster": ssl.CERT_REQUIRED,
        "redis_sentinel": ssl.CERT_REQUIRED,
        "admin": ssl.CERT_OPTIONAL,
    } == {name: port.context().verify_mode for name, port in load_node_tls(tls).ports.items()}


@pytest.mark.parametrize(
    ("field", "name"),
    [("common_name", "ada"), ("dns", "ada"), ("uri", "spiffe://test/ada"), ("email", "ada@example.com")],
)
def test_only_the_chosen_field_names_the_user(tmp_path: Path, field: str, name: str) -> None:
    """An authority may check one field and copy the others from the request, so the others must not count."""
    assert (name,) == names_of(settings(tmp_path, user_field=field), ADA)


def test_a_certificate_for_servers_only_is_refused_for_the_peer_port(tmp_path: Path) -> None:
    """Public authorities issue such certificates. Other nodes would refuse every connection that this one opens."""
    cert, key = AUTHORITY.issue("n1.nodes.test", usages=[x509.OID_SERVER_AUTH]).write(tmp_path / "web")
    with pytest.raises(ConfigError, match="lacks clientAuth"):
        load_node_tls(settings(tmp_path, cert=cert, key=key))
    assert "client" in load_node_tls(settings(tmp_path, cert=f"{cert}, peer=off", key=key)).ports


def test_a_nodes_certificate_is_no_user(tmp_path: Path) -> None:
    """With one authority for everything, neither this node nor another can sign in by its name (etcd CVE-2018-16886)."""
    tls = settings(tmp_path)
    assert ((), ()) == (names_of(tls, NODE), names_of(tls, OTHER_NODE))
    assert ("bob",) == names_of(tls, AUTHORITY.issue("bob", usages=SERVER_AND_CLIENT))
    without_usages = AUTHORITY.issue("own")
    certificate, key = without_usages.write(tmp_path / "own")
    assert () == names_of(
        replace(tls, cert=f"{tls.cert}, admin={certificate}", key=f"{tls.key}, admin={key}"), without_usages
    )


def test_a_nodes_certificate_of_an_intermediate_authority_is_no_user(tmp_path: Path) -> None:
    """The peer port accepts a chain through any intermediate authority, so the direct issuer must not decide."""
    assert () == names_of(
        settings(tmp_path), Authority("intermediate", AUTHORITY).issue("n3.nodes.test", usages=SERVER_AND_CLIENT)
    )


def test_ports_may_have_their_own_certificates_or_none(tmp_path: Path) -> None:
    """An exception changes only the port that it names."""
    tls, (certificate, key) = settings(tmp_path), OTHER_NODE.write(tmp_path / "other")
    loaded = load_node_tls(
        replace(tls, cert=f"{tls.cert}, redis={certificate}, admin=off", key=f"{tls.key}, redis={key}")
    )
    assert loaded.peer is not None
    chains = {name: port.certificate_chain for name, port in loaded.ports.items()}
    assert {
        "client": NODE.chain,
        "redis": OTHER_NODE.chain,
        "redis_cluster": NODE.chain,
        "redis_sentinel": NODE.chain,
    } == chains


def test_the_authority_of_raftcache_certs_needs_no_node_names(tmp_path: Path) -> None:
    """Its certificates for nodes are no users, and those for clients are."""
    authority = str(create_authority(tmp_path).certificate)
    own, *others = issue_node(tmp_path, "n1"), issue_node(tmp_path, "n2"), issue_client(tmp_path, "ada")
    tls = TlsSection(str(own.certificate), str(own.key), authority, "required")
    assert [(), ("ada",)] == [names_of(tls, Certificate(each.certificate.read_bytes(), b"")) for each in others]


@pytest.mark.slow
@pytest.mark.parametrize("client_auth", ["required", "redis=optional", "off"])
def test_another_shared_authority_needs_node_names(tmp_path: Path, client_auth: str) -> None:
    """It may give clients certificates that are valid for servers, which would open the peer port."""
    tls = settings(tmp_path, node_names="", client_auth=client_auth)
    with pytest.raises(ConfigError, match=r"tls\.ca: .*CN=test authority.*set tls\.node_names"):
        load_node_tls(tls)
    (tmp_path / "clients.crt").write_bytes(Authority("clients").chain)
    load_node_tls(replace(tls, ca=f"{tmp_path}/clients.crt, peer={tls.ca}"))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "mode", "expected"),
    [
        ("http2", "required", ["refused", ("ada",), (), "refused"]),
        ("http2", "optional", [(), ("ada",), (), "refused"]),
        ("http2", "off", [(), (), (), ()]),
        ("grpcio", "required", ["refused", ("ada",), (), "refused"]),
        ("grpcio", "off", [(), (), (), ()]),
    ],
)
async def test_both_grpc_servers_see_the_same_user(
    tmp_path: Path, kind: str, mode: str, expected: list[object]
) -> None:
    """A client without a certificate, a user, a node and a stranger fare as the setting says, also after a reload."""

    async def outcome(client: Certificate | None) -> object:
        shown = () if client is None else (client.key, client.chain)
        credentials = grpc.ssl_channel_credentials(AUTHORITY.chain, *shown)
        async with grpc.aio.secure_channel(f"127.0.0.1:{bench.port}", credentials) as channel, asyncio.timeout(60):
            try:
                await kv_pb2_grpc.KvServiceStub(channel).Get(kv_pb2.GetRequest(key=b"k"))
            except grpc.aio.AioRpcError:
                return "refused"
        return callers.pop().login.certificate_names

    tls = settings(tmp_path, client_auth=mode)
    bench, callers = await witnessed(kind, load_node_tls(tls).ports["client"])
    for _ in range(2):
        assert expected == [await outcome(client) for client in (None, ADA, OTHER_NODE, STRANGER)]
        bench.server.reload_tls(load_node_tls(tls).ports["client"])
    await bench.stop(0)
