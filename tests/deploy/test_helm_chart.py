"""What the Helm chart renders agrees with the schemas, with itself, and with the program that it starts."""

import importlib
import json
import re
import runpy
import subprocess
from pathlib import Path
from typing import Any

import pytest
import yaml

from deploy.monitoring.alerts import ALERTS
from raftcache.auth.roles import BUILTIN_ROLES
from raftcache.cli.backup.keys import KEY_FILE_VARIABLE
from raftcache.cli.help.topics import find_topics
from raftcache.cli.server.serve import FLAGS
from raftcache.config.load import load
from raftcache.config.ports import tls_of
from raftcache.config.processes import node_addresses
from raftcache.config.settings import Config
from raftcache.server.supervisor import STOP_SECONDS
from raftcache.version import VERSION
from tests.framework.deploy_tools import BIN, DEPLOY, TOP, run
from tests.framework.deployments.sandbox import PATH, require

CHART = DEPLOY / "helm/raftcache"
EVERYTHING = yaml.safe_load("""
    tls: {issuerRef: {kind: ClusterIssuer, name: internal}, extraNames: [cache.example.com]}
    backup:
      enabled: true
      at: "03:00"
      serviceAccountName: backups
      restore: {enabled: true, name: "1"}
      s3: {caSecret: store}
      encryption: {existingSecret: keys}
      podAnnotations: {a: b}
      extraEnv: [{name: A, value: b}]
    users: {web: {roles: [readonly, shop, by-hand]}}
    roles: {shop: {}}
    existingRoles: [by-hand]
    networkPolicy: {enabled: true, monitoring: [{namespaceSelector: {}}], extraIngress: [{ports: [{port: 4143}]}]}
    jobs: {podAnnotations: {a: b}}
    metrics:
      serviceMonitor: {enabled: true, labels: {release: prometheus}}
      prometheusRule: {enabled: true, labels: {release: prometheus}, runbookBaseUrl: "https://example.com/"}
    persistence: {storageClass: ssd}
    service: {type: LoadBalancer, annotations: {a: b}}
    imagePullSecrets: [{name: registry}]
    podLabels: {team: shop}
    podAnnotations: {a: b}
    extraEnv: [{name: A, value: b}]
    nodeSelector: {disk: ssd}
    tolerations: [{operator: Exists}]
    priorityClassName: high
    nodeAffinity: {requiredDuringSchedulingIgnoredDuringExecution: {nodeSelectorTerms: []}}
    topologySpreadConstraints: [{topologyKey: rack, maxSkew: 1, whenUnsatisfiable: DoNotSchedule}]
""")
CUSTOM_KINDS = {"ServiceMonitor": "prometheus_operator", "PrometheusRule": "prometheus_operator"}
CUSTOM_KINDS |= {"Certificate": "cert_manager"}

Manifest = dict[str, Any]


def render(values: dict[str, Any], release: str = "shop") -> list[Manifest]:
    """Returns the objects of a release in the namespace `prod`. Raises: `ValueError` if Helm refuses the values."""
    require("helm")
    command = ["helm", "template", release, CHART, "--namespace=prod", "--values=-"]
    values = {"image": {"repository": "registry.example.com:5000/raftcache"}} | values
    done = subprocess.run(
        command, input=json.dumps(values), env={"PATH": PATH}, capture_output=True, text=True, check=False
    )
    if done.returncode:
        raise ValueError(done.stderr)
    return [each for each in yaml.safe_load_all(done.stdout) if each]


def of_kind(objects: list[Manifest], *kinds: str) -> list[Manifest]:
    return [each for each in objects if each["kind"] in kinds]


def pod_templates(objects: list[Manifest], *kinds: str) -> list[Manifest]:
    return [each["spec"]["template"] for each in of_kind(objects, *kinds)]


def node_config(objects: list[Manifest]) -> Config:
    """Returns the settings with which the nodes of a release start."""
    (pod,) = pod_templates(objects, "StatefulSet")
    (server,) = pod["spec"]["containers"]
    options = [each.replace("$(POD)", "x").removeprefix("--").split("=", 1) for each in server["args"][1:]]
    flags = [
        value.split("=", 1) if name == "set" else (FLAGS[name.replace("-", "_")], value) for name, value in options
    ]
    return load(flags=dict(flags))


def test_the_chart_and_its_guide_have_the_version_of_the_release() -> None:
    """That version is the default tag of the image."""
    chart = yaml.safe_load((CHART / "Chart.yaml").read_text())
    assert (VERSION, VERSION.replace(".dev", "-dev")) == (chart["appVersion"], chart["version"])
    assert {VERSION} == set(
        re.findall(r"\.com/raftcache:(\S+)", (TOP / "docs/how-to/operations/kubernetes.md").read_text())
    )


@pytest.mark.deploy
@pytest.mark.parametrize("values", [{}, EVERYTHING], ids=["defaults", "everything"])
def test_the_objects_satisfy_the_schemas(values: dict[str, Any], tmp_path: Path) -> None:
    """They pass Kubernetes' schemas even under the longest release name, and a misspelt field does not."""
    objects = [each for each in render(values, "x" * 53) if each["kind"] not in CUSTOM_KINDS]
    assert all(len(each["metadata"]["name"]) <= 63 for each in objects)
    validate = [BIN / "kubernetes-validate", "--strict", file := tmp_path / "objects.yaml"]
    file.write_text(yaml.safe_dump_all(objects))
    assert len(objects) == run(*validate).count("passed for resource")
    file.write_text(yaml.safe_dump_all(of_kind(objects, "StatefulSet")).replace("livenessProbe", "lifenessProbe"))
    assert subprocess.run(validate, capture_output=True, check=False).returncode


@pytest.mark.deploy
@pytest.mark.parametrize("kind", CUSTOM_KINDS)
def test_custom_resources_satisfy_the_schemas_of_their_operators(kind: str) -> None:
    """No operator runs in the tests, so only its schema can notice a misspelt field."""
    model = getattr(importlib.import_module(f"cloudcoil.models.{CUSTOM_KINDS[kind]}.v1"), kind)
    (found,) = of_kind(render(EVERYTHING), kind)
    model.model_validate(found, extra="forbid")
    found["spec"]["misspelt"] = 1
    with pytest.raises(ValueError, match="misspelt"):
        model.model_validate(found, extra="forbid")


@pytest.mark.deploy
def test_the_service_monitor_refers_to_what_exists() -> None:
    """It selects one Service with its port, and names a password that is rendered and a host that is certified."""
    objects = render(EVERYTHING)
    (monitor,), (certificate,) = of_kind(objects, "ServiceMonitor"), of_kind(objects, "Certificate")
    selector, (endpoint,) = monitor["spec"]["selector"]["matchLabels"], monitor["spec"]["endpoints"]
    (service,) = [
        each for each in of_kind(objects, "Service") if selector.items() <= each["metadata"]["labels"].items()
    ]
    assert endpoint["port"] in [port["name"] for port in service["spec"]["ports"]]
    secrets = {each["metadata"]["name"]: each["data"] for each in of_kind(objects, "Secret")}
    assert all(each["key"] in secrets[each["name"]] for each in endpoint["basicAuth"].values())
    assert endpoint["tlsConfig"]["serverName"] in certificate["spec"]["dnsNames"]
    assert certificate["spec"]["secretName"] == endpoint["tlsConfig"]["ca"]["secret"]["name"]


@pytest.mark.deploy
def test_alerts_select_only_the_series_of_their_release(tmp_path: Path) -> None:
    """Each selector has the ServiceMonitor's job, and Prometheus still accepts all rules."""
    require("promtool")
    objects = render(EVERYTHING)
    (monitor,), (rules,) = of_kind(objects, "ServiceMonitor"), of_kind(objects, "PrometheusRule")
    job = monitor["spec"]["endpoints"][0]["relabelings"][0]["replacement"]
    for rule in rules["spec"]["groups"][0]["rules"]:
        assert {job} == set(re.findall(r'\b(?:raftcache_\w+|process_\w+|up\b)(?:\{job="(.*?)")?', rule["expr"]))
    (tmp_path / "rules.yaml").write_text(yaml.safe_dump(rules["spec"]))
    assert f"{len(ALERTS)} rules found" in run("promtool", "check", "rules", tmp_path / "rules.yaml")


@pytest.mark.deploy
def test_pods_are_secure_by_default_and_stop_in_order() -> None:
    """They require TLS and a password, see a renewed Secret, have time to drain, and are evicted one at a time."""
    objects = render({})
    (pods,), (budget,) = of_kind(objects, "StatefulSet"), of_kind(objects, "PodDisruptionBudget")
    pod = pods["spec"]["template"]["spec"]
    (server,) = pod["containers"]
    config = node_config(objects)
    assert (True, False) == (config.auth.required, config.tls.insecure)
    assert not any("subPath" in mount for mount in server["volumeMounts"])
    _, seconds = server["lifecycle"]["preStop"]["exec"]["command"]
    assert int(seconds) + STOP_SECONDS < pod["terminationGracePeriodSeconds"]
    assert {"maxUnavailable": 1, "selector": pods["spec"]["selector"]} == budget["spec"]


@pytest.mark.deploy
@pytest.mark.parametrize("values", [{}, {"processes": 3}, {"processes": 2, "settings": {"listen": {"port_step": 100}}}])
def test_the_network_policy_opens_each_port_to_its_users(values: dict[str, Any]) -> None:
    """The ports are those on which the pod's nodes listen, by their own settings."""
    sources = {name: [{"podSelector": {"matchLabels": {"app": name}}}] for name in ("clients", "monitoring")}
    objects = render(values | {"backup": {"enabled": True}, "networkPolicy": {"enabled": True} | sources})
    (policy,), (servers,), host = (
        of_kind(objects, "NetworkPolicy"),
        of_kind(objects, "StatefulSet"),
        node_config(objects),
    )
    listens = [host.listen, *(node_addresses(host.listen, number + 1) for number in range(values.get("processes", 0)))]

    def ports(*names: str) -> set[int]:
        addresses = [getattr(listen, name) for listen in listens for name in names]
        return {int(address.rpartition(":")[2]) for address in addresses if address}

    def reached_by(labels: dict[str, str]) -> set[int]:
        return {
            port
            for rule in policy["spec"]["ingress"]
            if any(each["podSelector"]["matchLabels"].items() <= labels.items() for each in rule["from"])
            for port in all_ports
            if "ports" not in rule or {"port": port} in rule["ports"]
        }

    all_ports = ports("client", "redis", "redis_sentinel", "peer", "admin")
    assert servers["spec"]["selector"] == policy["spec"]["podSelector"]
    assert all_ports == reached_by(servers["spec"]["template"]["metadata"]["labels"])
    assert ports("client", "redis", "redis_sentinel") == reached_by({"app": "clients"})
    assert (ports("admin"), set()) == (reached_by({"app": "monitoring"}), reached_by({"app": "other"}))
    for pod in pod_templates(objects, "Job", "Deployment"):
        assert ports("client") == reached_by(pod["metadata"]["labels"])


@pytest.mark.deploy
def test_an_empty_list_of_clients_admits_nobody() -> None:
    """Kubernetes reads a rule without sources as one for everybody."""
    (policy,) = of_kind(render({"networkPolicy": {"enabled": True, "clients": []}}), "NetworkPolicy")
    assert [1, 1] == [len(rule["from"]) for rule in policy["spec"]["ingress"]]


@pytest.mark.deploy
def test_tls_settings_for_clients_leave_peers_and_probes_alone() -> None:
    """The clients' authority cannot certify a node, and the kubelet needs no certificate."""
    tls = node_config(render({"settings": {"tls": {"ca": "/clients.crt", "client_auth": "required"}}})).tls
    client, peer, admin = (tls_of(tls, port) for port in ("client", "peer", "admin"))
    assert ("/clients.crt", "required") == (client.ca, client.client_auth)
    assert ("/etc/raftcache/ca.crt", "off") == (peer.ca, admin.client_auth)


@pytest.mark.deploy
def test_nothing_is_random_with_existing_secrets() -> None:
    """Tools that only render the chart would otherwise see a change each time."""
    own = {"existingSecret": "mine"}
    values = {"tls": own, "users": {"admin": own, "helm": own}}
    assert render(values) == render(values)


@pytest.mark.deploy
@pytest.mark.parametrize(
    ("values", "named"),
    [
        ({"replicas": 5}, "replicas"),
        ({"fullnameOverride": "a.b"}, "fullnameOverride"),
        ({"image": {"repository": "registry.example.com/raftcache:1"}}, "image.tag"),
        ({"replicaCount": 0}, "replicaCount"),
        ({"backup": {"every": "24"}}, "every"),
        ({"namespaces": {"pages": {"maxBytes": 4}}}, "maxBytes"),
        ({"settings": {"redis": {"database_bytes_max": "4"}}}, "database_bytes_max"),
        ({"clusterSettings": {"split.size": 4}}, "split.size"),
        ({"backup": {"restore": {"enabled": True}}}, "requires backup.enabled"),
        ({"users": {"helm": {"roles": ["monitor"]}}}, "must have the role admin"),
        ({"users": {"web": {"roles": ["readwirte"]}}}, f"readwirte.* from {', '.join(sorted(BUILTIN_ROLES))}, or"),
        ({"users": {"web": {"roles": ["shpo"], "existingSecret": "a"}}, "roles": {"shop": {}}}, "shpo.*shop"),
        ({"roles": {"readonly": {}}}, "built in"),
        ({"networkPolicy": {"clients": [{"podSelector": {"app": "web"}}]}}, "matchLabels"),
        ({"networkPolicy": {"enabled": True}, "metrics": EVERYTHING["metrics"]}, "networkPolicy.monitoring"),
        ({"tls": {"existingSecret": "a", "issuerRef": {"name": "b"}}}, "only one"),
        ({"backup": {"encryption": {"existingSecret": ""}}}, "existingSecret"),
    ],
)
def test_wrong_values_are_refused(values: dict[str, Any], named: str) -> None:
    """A mistake is named before anything is installed."""
    with pytest.raises(ValueError, match=named):
        render(values)


@pytest.mark.deploy
def test_every_release_gets_valid_names_of_its_own() -> None:
    """Helm allows release names that no Service may have, and long names may differ only at their end."""
    releases = ["x" * 45 + "-blue", "x" * 45 + "-green", "shop.v2", "shop-v2", "1234-preview"]
    names = {each["metadata"]["name"] for name in releases for each in of_kind(render(EVERYTHING, name), "Service")}
    assert 2 * len(releases) == len(names)
    assert [] == [name for name in names if not re.fullmatch("[a-z][a-z0-9-]{0,61}[a-z0-9]", name)]


@pytest.mark.deploy
def test_values_keep_their_meaning_whatever_type_yaml_gives_them() -> None:
    """YAML reads `off` as a boolean and an empty section as null, and Helm prints a large number with an exponent."""
    values = yaml.safe_load("""
        settings: {console: {key_browser: off}, limits: {sessions_max: 1000000}}
        backup: {enabled: true, keep: 1000000, keepWeekly: 4}
        tls: {existingSecret: "2027"}
        namespaces:
        podLabels:
    """)
    objects = render(values)
    server, backup, job = (pod_templates(objects, kind)[0]["spec"] for kind in ("StatefulSet", "Deployment", "Job"))
    assert ["--set=console.key_browser=off", "--set=limits.sessions_max=1000000"] == server["containers"][0]["args"][
        -2:
    ]
    assert "2027" == server["volumes"][0]["secret"]["secretName"]
    assert ["--keep=1000000", "--keep-weekly=4"] == [word for word in backup["containers"][0]["args"] if "keep" in word]
    assert {} == json.loads(job["containers"][0]["env"][-1]["value"])["namespaces"]


@pytest.mark.deploy
@pytest.mark.parametrize("rate", ["", None, 0, "1.5G", "50MiB"])
def test_the_rate_reaches_the_backup_schedule(rate: str | int | None) -> None:
    """A rate of 0 lifts the limit, and an empty one leaves the default."""
    (pod,) = pod_templates(render({"backup": {"enabled": True, "rate": rate}}), "Deployment")
    (default,) = pod_templates(render({"backup": {"enabled": True}}), "Deployment")
    options = [] if rate in ("", None) else [f"--rate={rate}"]
    assert default["spec"]["containers"][0]["args"] + options == pod["spec"]["containers"][0]["args"]


@pytest.mark.deploy
def test_backup_and_restore_trust_the_authority_of_the_store() -> None:
    """Both containers have its certificate where the AWS SDK looks for it, and the further variables."""
    (pod,) = pod_templates(render(EVERYTHING), "Deployment")
    (volume,) = [each for each in pod["spec"]["volumes"] if each.get("secret", {}).get("secretName") == "store"]
    for container in pod["spec"]["initContainers"] + pod["spec"]["containers"]:
        variables = {each["name"]: each["value"] for each in container["env"]}
        (folder,) = [each["mountPath"] for each in container["volumeMounts"] if each["name"] == volume["name"]]
        assert (f"{folder}/ca.crt", "b") == (variables["AWS_CA_BUNDLE"], variables["A"])


@pytest.mark.deploy
def test_only_backup_and_restore_get_the_backup_key() -> None:
    """They see a rotated Secret, and a restore ignores the key only on request."""
    objects = render(EVERYTHING)
    (pod,) = pod_templates(objects, "Deployment")
    (volume,) = [each for each in pod["spec"]["volumes"] if each.get("secret", {}).get("secretName") == "keys"]
    for container in pod["spec"]["initContainers"] + pod["spec"]["containers"]:
        (path,) = [Path(each["value"]) for each in container["env"] if each["name"] == KEY_FILE_VARIABLE]
        assert {"name": volume["name"], "mountPath": str(path.parent)} in container["volumeMounts"]
        assert [{"key": "backup.key", "path": path.name}] == volume["secret"]["items"]
        assert "--no-key" not in container["args"]
    assert "backup.key" not in str(pod_templates(objects, "StatefulSet", "Job"))
    backup = EVERYTHING["backup"] | {"restore": {"enabled": True, "noKey": True}}
    (pod,) = pod_templates(render({"backup": backup}), "Deployment")
    assert [True, False] == ["--no-key" in pod["spec"][kind][0]["args"] for kind in ("initContainers", "containers")]


@pytest.mark.deploy
def test_every_pod_can_be_annotated() -> None:
    """That is how a service mesh is told to leave a Job alone."""
    pods = pod_templates(render(EVERYTHING), "StatefulSet", "Deployment", "Job")
    assert ["b"] * 5 == [pod["metadata"]["annotations"]["a"] for pod in pods]


def test_every_alert_names_a_help_topic_and_has_no_relative_link() -> None:
    """Grafana and pagers show a runbook_url as a link, which leads nowhere without a host."""
    topics = find_topics()
    for rule in yaml.safe_load((CHART / "files/alerts.yaml").read_text())["groups"][0]["rules"]:
        assert re.findall("`raftcache help (.*)`", rule["annotations"]["description"])[0] in topics
        assert "runbook_url" not in rule["annotations"]


@pytest.mark.deploy
def test_alerts_link_to_the_documentation_site() -> None:
    """The site has each page at its path in the repository, as HTML."""
    (rules,) = of_kind(render(EVERYTHING), "PrometheusRule")
    links = [rule["annotations"]["runbook_url"] for rule in rules["spec"]["groups"][0]["rules"]]
    assert "https://example.com/docs/how-to/troubleshooting/troubleshooting.html#memory-is-full" in links


def test_a_waiting_step_logs_its_reason_only_when_it_changes(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """A line for every attempt would hide the rest of the pod's log."""
    main = runpy.run_path(str(CHART / "files/reconcile.py"))["main"]
    results = [subprocess.CompletedProcess("", 4, "", reason) for reason in ("no pod", "no pod", "no user", "no user")]
    output = '{"hook": "on"}\n{"schema": "raftcache.list/v1", "nodes": [], "jobs": []}\nthe hook is off\n'
    results += [subprocess.CompletedProcess("", 0, output)] * 2
    monkeypatch.setattr(subprocess, "run", lambda *_, **__: results.pop(0))
    monkeypatch.setitem(main.__globals__, "RETRY_SECONDS", 0)
    with caplog.at_level("INFO"):
        main("restore")
    assert ["waiting: no pod", "waiting: no user"] == caplog.messages


@pytest.mark.parametrize("confirmed", [False, True])
def test_only_confirm_loss_lets_a_limit_evict(monkeypatch: pytest.MonkeyPatch, confirmed: bool) -> None:
    """A mistyped limit in the values must not empty a cache."""
    apply, commands = runpy.run_path(str(CHART / "files/reconcile.py"))["apply_namespaces"], []
    listed = {"namespaces": [{"name": "pages"}]}
    monkeypatch.setitem(apply.__globals__, "raftcache", lambda *words: commands.append(words) or listed)
    apply({"namespaces": {"pages": {"maxBytes": "4KiB"}}, "confirmLoss": confirmed})
    assert confirmed == ("--yes" in commands[-1])


@pytest.mark.parametrize(("shards", "expected"), [(0, []), (8, ["--shards=8"])])
def test_init_gets_the_shards_of_the_values(monkeypatch: pytest.MonkeyPatch, shards: int, expected: list[str]) -> None:
    """With 0 the cluster chooses their number."""
    create, commands = runpy.run_path(str(CHART / "files/reconcile.py"))["create_cluster"], []
    monkeypatch.setitem(create.__globals__, "raftcache", lambda *words: commands.append(words))
    create(["pod-0"], shards=shards, for_restore=False)
    assert expected == [word for word in commands[-1] if word.startswith("--shards")]
