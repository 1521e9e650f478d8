// The views of the console. Each is a function from JSON documents to elements.

import {
  bar, bytes, duration, empty, groups, html, joined, moment, number, percent, period, plural, prose, row, small, svg, table,
} from "./elements.js";

const SHARD_ROWS_MAX = 8;
const LIKE_FINDINGS_MAX = 3;
const NEARLY_FULL = 0.9;
const LEVELS = ["error", "warning", "info"];

export const selected = { node: null, shard: null, event: null };

const { compare } = new Intl.Collator("en", { numeric: true });
const sum = (items, field) => items.reduce((total, each) => total + each[field], 0);
const hitPercent = (hits, misses) => (hits + misses ? (100 * hits) / (hits + misses) : null);
const ratio = (value) => (value == null ? "–" : `${Math.floor(10 * value) / 10}%`);
const secret = (text) => (text === null ? small("hidden") : html("code", { title: text }, text));
const redisName = (command) => (command === "unknown" ? "(unknown command)" : command.replace("|", " ").toUpperCase());
const methodName = (method) => (method.startsWith("redis.") ? `Redis ${redisName(method.slice(6))}` : `gRPC ${method}`);
const choice = (kind, value, attributes, ...children) =>
  html("button",
    { id: `${kind}-${value}`, name: kind, value, "aria-pressed": selected[kind] === String(value), ...attributes },
    children);

export function verdict(cluster) {
  if (cluster.failure_tolerance < 0) return ["Quorum lost", "error"];
  if (cluster.maintenance) return ["Maintenance", "planned"];
  return cluster.healthy ? ["Healthy", "good"] : ["Unhealthy", "warning"];
}

const restarting = (cluster) => new Set(cluster.nodes.filter((each) => each.maintenance).map((each) => each.node));

function hostCaveat({ failure_tolerance: nodes, host_failure_tolerance: hosts }) {
  if ((hosts ?? nodes) >= nodes) return "";
  return hosts ? `but only ${plural(hosts, "host")}` : "but no host";
}

function tolerance(cluster) {
  const count = cluster.failure_tolerance;
  if (hostCaveat(cluster)) return `Tolerates the failure of ${plural(count, "node")}, ${hostCaveat(cluster)}`;
  if (count < 0) return "A shard is unavailable";
  return count ? `Tolerates ${plural(count, "node failure")}` : "Cannot tolerate a node failure";
}

const figures = (...all) =>
  all.map(([label, value, note, tone = ""]) => html("div", {}, small(label), html("b", { class: tone }, value), small(note)));

function summary(cluster, load, documents) {
  const latest = (name) => load.history[name]?.[0];
  const stored = documents.namespaces?.namespaces;
  const counted = stored?.every((each) => each.complete);
  const up = cluster.nodes.filter((each) => each.alive);
  const [state, tone] = verdict(cluster);
  return figures(
    ["Cluster", state, [`${up.length} of ${plural(cluster.nodes.length, "node")} up`, !cluster.healthy ? html("div", { class: tone }, tolerance(cluster)) : ""], tone],
    ["Hit ratio", ratio(hitPercent(sum(load.namespaces, "hits_per_second"), sum(load.namespaces, "misses_per_second"))), "last minute"],
    ["Operations per second", number(latest("operations_per_second")),
      html("span", { class: latest("errors_per_second") ? "error" : "" }, `${number(latest("errors_per_second"))} errors per second`)],
    ["Latency, p99", duration(latest("request_p99_ms")), `p50 ${duration(latest("request_p50_ms"))}`],
    ["Keys", number(counted ? sum(stored, "keys") : null), counted ? bytes(sum(stored, "used_bytes")) : "a shard is not responding"],
    ["Clients", number(load.nodes.length ? sum(load.nodes, "connections") : null), "open connections"]);
}

function safety(cluster) {
  const { shards, last_backup_ms: backup } = cluster;
  return figures(
    ["Shards with a leader", `${shards.filter((each) => each.leader).length} of ${shards.length}`, ""],
    ["Survives the loss of", plural(Math.max(0, cluster.failure_tolerance), "node"), hostCaveat(cluster)],
    ["Last backup", backup ? `${period(Date.now() - backup)} ago` : "never", ""]);
}

// A full namespace that evicts works as intended. One that does not refuses writes.
function usage(namespace, used, limit, format) {
  const text = (namespace.complete ? "" : "at least ") + format(used);
  if (limit === null) return text;
  const refuses = namespace.eviction === "none" && used > NEARLY_FULL * limit;
  return [text, small(` of ${format(limit)}`), bar(used / limit, refuses ? "error" : "")];
}

function namespaces({ namespaces: all }, load) {
  const rates = new Map(load.namespaces.map((each) => [each.name, each]));
  const head = ["Namespace", "Hit ratio", "Reads/s", "Size", "Keys", "When full", "Evictions/s", "Expirations/s"];
  return table(head, [...all].sort((a, b) => b.used_bytes - a.used_bytes).map((each) => {
    const rate = rates.get(each.name);
    return [
      html("b", {}, each.name),
      ratio(rate && hitPercent(rate.hits_per_second, rate.misses_per_second)),
      number(rate && rate.hits_per_second + rate.misses_per_second),
      usage(each, each.used_bytes, each.bytes_max, bytes), usage(each, each.keys, each.keys_max, number),
      each.eviction !== "none" ? `evicts by ${each.eviction}` : (each.bytes_max ?? each.keys_max) === null ? small("no quota") : "rejects writes",
      number(rate?.evictions_per_second), number(rate?.expirations_per_second),
    ];
  }));
}

function clients({ clients: all, silent_nodes: silent }) {
  const gap = silent.length > 0 && empty(`These nodes are not responding, so their clients are not listed: ${silent.join(", ")}`);
  if (!all.length) return gap || empty("No clients are connected.");
  return [gap, table(["Host", "Protocol", "User", "Name", "Connections"],
    all.map((each) => [each.host, each.protocol === "grpc" ? "gRPC" : "Redis", each.user ?? "–", secret(each.name), each.connections]))];
}

function failures({ errors }) {
  if (!errors.length) return empty("No failed requests.");
  return table(["Request", "Status", "Count"], errors.map((each) => [methodName(each.method), html("small", { class: "error" }, each.code), number(each.count)]));
}

function slow({ slow_requests: all }, _, { cluster }) {
  if (!all.length) return empty("No slow requests.");
  const names = new Map(cluster?.nodes.map((each) => [each.node, each.name]));
  return table(["Time", "Duration", "Request", "Key", "User", "Client", "Node"], all.map((each) => [
    small(moment(each.time_ms)), duration(each.took_ms), methodName(each.method), secret(each.key),
    each.user ?? "–", each.address, names.get(each.node) ?? each.node,
  ]));
}

// One entry for each kind: two lost nodes can mean a thousand findings. What is planned comes last.
function findings(cluster) {
  const sorted = [...cluster.findings].sort((a, b) => a.planned - b.planned);
  return groups(sorted, (each) => (each.planned ? `planned ${each.severity}` : each.code)).map(([, alike]) =>
    html("div", { class: "item" },
      alike.slice(0, LIKE_FINDINGS_MAX).map(({ severity, planned, text, since_ms: since }) =>
        row(html("b", { class: planned ? "planned" : severity }, prose(text)), small(since ? `since ${moment(since)}` : ""))),
      alike.length > LIKE_FINDINGS_MAX ? row(small(`and ${alike.length - LIKE_FINDINGS_MAX} more`)) : "",
      prose(alike[0].advice)));
}

function charts({ history, window_seconds: step }) {
  const hits = history.hits_per_second?.map((rate, age) => hitPercent(rate, history.misses_per_second[age]));
  return [
    chart("Hit ratio", "All namespaces", ratio, step, { hits }, { least: 100 }),
    chart("Throughput", "All nodes", number, step, { "operations/s": history.operations_per_second, "errors/s": history.errors_per_second }, { tones: ["series0", "failures"] }),
    chart("Latency", "Slowest node", duration, step, { p99: history.request_p99_ms, p50: history.request_p50_ms }),
    chart("Keys", "All namespaces", number, step, { keys: history.keys }, { least: 2 }),
    chart("Disk use", "Largest node, with its log", bytes, step, { used: history.disk_used_bytes }, { base: 1024 }),
    chart("Evicted and expired", "Per second", number, step, { evicted: history.evictions_per_second, expired: history.expirations_per_second }),
  ];
}

function latencies({ history, window_seconds: step }) {
  return [
    chart("Get latency", "Slowest node", duration, step, { p99: history.get_p99_ms, p50: history.get_p50_ms }),
    chart("Put latency", "Slowest node", duration, step, { p99: history.put_p99_ms, p50: history.put_p50_ms }),
    chart("Disk and CPU", "Slowest node, p99", duration, step, { fsync: history.fsync_p99_ms, "loop lag": history.loop_lag_p99_ms }),
  ];
}

// `lines`: values by label, newest first, `step` seconds apart. A null is a gap.
// The axis reaches `least` or more, and ends at a round multiple of a power of `base`. `tones` are the lines' classes.
function chart(title, note, format, step, lines, { least = 1, base = 1000, tones = ["series0", "series1"] } = {}) {
  const [left, right, top, bottom] = [52, 338, 8, 92];
  const series = Object.entries(lines).map(([label, values = []]) => ({ label, values }));
  const minutes = Math.max(1, Math.ceil(((series[0].values.length - 1) * step) / 60));
  const highest = Math.max(least, ...series.flatMap((each) => each.values));
  const unit = base ** Math.floor(Math.log(highest) / Math.log(base));
  const ceiling = unit * [1, 2, 4, 6, 10, 20, 40, 60, 100, 200, 400, 600, base, 2 * base].find((each) => each * unit >= highest);
  const width = ((right - left) * step) / (60 * minutes);
  const x = (age) => right - age * width;
  const y = (value) => bottom - ((bottom - top) * value) / ceiling;
  const path = (values) =>
    values.map((value, age) => (value === null ? "" : `${values[age - 1] == null ? "M" : "L"}${x(age)} ${y(value)}h0`)).join("");
  const reading = (each, age) => `${each.label} ${format(each.values[age])}`;
  return html("section", {},
    html("h2", {}, title, small(note)),
    svg("svg", { viewBox: "0 0 340 108", role: "img", "aria-label": title },
      [0, ceiling / 2, ceiling].map((value) => [
        svg("line", { x1: left, x2: right, y1: y(value), y2: y(value) }),
        svg("text", { x: left - 6, y: y(value) + 3, "text-anchor": "end" }, format(value)),
      ]),
      svg("text", { x: left, y: bottom + 13 }, `${minutes} min ago`),
      svg("text", { x: right, y: bottom + 13, "text-anchor": "end" }, "now"),
      series.map((each, at) => svg("path", { class: tones[at], d: path(each.values) })),
      series[0].values.map((_, age) =>
        svg("rect", { x: x(age) - width / 2, y: top, width, height: bottom - top },
          svg("title", {}, joined(`${age * step} s ago`, ...series.map((each) => reading(each, age))))))),
    html("p", { class: "legend" },
      series.map((each, at) => html("span", {}, html("i", { class: tones[at] }), reading(each, 0)))));
}

function nodes(cluster, load) {
  const loads = new Map(load.nodes.map((each) => [each.node, each]));
  const site = (node) => joined(...["zone", "rack", "host"].map((label) => node.labels[label] && `${label} ${node.labels[label]}`));
  const sorted = [...cluster.nodes].sort((a, b) => compare(site(a), site(b)) || compare(a.name, b.name));
  return groups(sorted, site).map(([label, members]) =>
    html("div", { class: "site", style: { "--count": members.length } },
      small(label), html("div", {}, members.map((node) => nodeCard(node, loads.get(node.node))))));
}

const gauge = (label, text, share) =>
  html("span", { class: "gauge" }, small(label), bar(share, share > NEARLY_FULL ? "warning" : ""), small(text));
const space = (label, used, free) => gauge(label, `${bytes(used)} of ${bytes(used + free)}`, used / (used + free));

function nodeState(node) {
  if (node.maintenance) return [node.maintenance, "planned"];
  if (!node.alive) return ["down", "error"];
  return node.state === "active" ? ["up", "good"] : [node.state, "planned"];
}

function nodeCard(node, load) {
  const [state, tone] = nodeState(node);
  const details = [
    joined(load ? `${number(load.operations_per_second)} ops/s` : "load unknown", `leads ${node.leaders} of ${plural(node.replicas, "shard")}`, load?.fsync_p99_ms && `fsync p99 ${duration(load.fsync_p99_ms)}`),
    joined(node.client_address, node.version),
  ];
  return choice("node", node.node, { class: "node", title: details.join("\n") },
    row(html("b", {}, node.name), html("small", { class: tone }, `● ${state}`)),
    load ? [
      gauge("CPU", percent(load.cpu_cores), load.cpu_cores),
      space("Memory", load.memory_used_bytes, load.memory_free_bytes), space("Disk", load.disk_used_bytes, load.disk_free_bytes),
    ] : "",
    details.map((text) => html("small", { class: "detail" }, text)));
}

function ratedShards(cluster, load) {
  const rates = new Map(load.shards.map((each) => [each.shard, each.requests_per_second]));
  const highest = Math.max(1, ...cluster.shards.map((each) => rates.get(each.shard) ?? 0));
  const planned = restarting(cluster);
  const absence = ({ silent }) => (silent.every((node) => planned.has(node)) ? "restarting" : "degraded");
  return cluster.shards.map((shard) => ({
    ...shard,
    rate: load.nodes.length ? (rates.get(shard.shard) ?? 0) : null,
    share: (rates.get(shard.shard) ?? 0) / highest,
    trouble: !shard.leader ? "leaderless" : shard.silent.length ? absence(shard) : shard.change ? "changing" : "",
    elsewhere: selected.node !== null && !shard.nodes.includes(selected.node),
  }));
}

function map(cluster, load) {
  return ratedShards(cluster, load).map(({ shard, rate, share, trouble, elsewhere }) =>
    choice("shard", shard, {
      class: `${trouble} ${share > 0.5 ? "hot" : ""} ${elsewhere ? "elsewhere" : ""}`,
      style: { "--share": percent(Math.sqrt(share)) }, // one hot shard must not make all others look idle
      title: joined(`shard ${shard}`, `${number(rate)} requests/s`, trouble),
    }, shard));
}

function shards(cluster, load) {
  const names = new Map(cluster.nodes.map((each) => [each.node, each.name]));
  const planned = restarting(cluster);
  const urgency = (each) => (String(each.shard) === selected.shard ? 2 : each.leader ? 0 : 1);
  const replica = (shard, node) =>
    shard.silent.includes(node)
      ? html("s", { class: planned.has(node) ? "planned" : "error" }, names.get(node))
      : html(node === shard.leader ? "b" : "span", {}, names.get(node));
  const replicas = (shard) =>
    [shard.nodes.map((node, at) => [at ? ", " : "", replica(shard, node)]), " ", small(joined(!shard.leader && "no leader", shard.change))];
  const rows = ratedShards(cluster, load)
    .filter((each) => !each.elsewhere || urgency(each) === 2)
    .sort((a, b) => urgency(b) - urgency(a) || b.rate - a.rate)
    .slice(0, SHARD_ROWS_MAX)
    .map((each) => [each.shard, number(each.rate), bar(each.share), number(each.keys), bytes(each.used_bytes), replicas(each)]);
  return [
    table(["Shard", "Requests/s", "Load", "Keys", "Size", "Replicas, leader in bold"], rows),
    cluster.catalog && html("p", { class: "muted" }, "The catalog (shard 0) holds the cluster metadata on ", replicas(cluster.catalog)),
  ];
}

function keys({ hot_keys: hot }) {
  if (!hot.length) return empty("No hot keys.");
  const rows = hot.map(({ key, namespace, shard, operations_per_second: rate }) => [
    secret(key),
    namespace ?? "–", shard, number(rate), bar(rate / hot[0].operations_per_second),
  ]);
  const rule = "A key's name is shown only if you may read the key and the setting `console.key_names` allows it.";
  const hint = hot.some((each) => each.key === null) ? small(prose(rule)) : "";
  return [table(["Key", "Namespace", "Shard", "Ops/s", "Load"], rows), hint];
}

const estimate = (done, seconds) => joined(`${done}%`, seconds && `about ${period(1000 * seconds)} left`);

function jobs({ jobs: all }) {
  if (!all.length) return empty("No jobs yet.");
  return all.map((job) =>
    html("div", { class: "item" },
      row(html("span", {}, small(`#${job.id} `), job.what),
        html("small", { class: job.state }, job.percent || job.seconds_left ? estimate(job.percent, job.seconds_left) : job.state)),
      job.ended_ms ? "" : bar(job.percent ? job.percent / 100 : job.done / (job.total || 1)),
      small(prose(joined(
        moment(job.ended_ms || job.submitted_ms), `by ${job.by}`, job.total > 1 && job.total !== 100 && `${job.done} of ${job.total}`, job.reason,
        job.note && ["queued", "running"].includes(job.state) ? `waiting for ${job.note}` : job.note)))));
}

function snapshots(cluster) {
  const names = new Map(cluster.nodes.map((each) => [each.node, each.name]));
  return cluster.snapshots.map(({ shard, node, received_bytes: received, total_bytes: total, seconds_left: seconds }) =>
    html("div", { class: "item" },
      row(html("span", {}, `Snapshot of shard ${shard} for ${names.get(node)} `, small(`${bytes(received)} of ${bytes(total)}`)),
        html("small", { class: "running" }, estimate(Math.floor((100 * received) / total), seconds))),
      bar(received / total)));
}

function restores(cluster) {
  return cluster.restores.map(({ namespace, percent: done, seconds_left: seconds }) =>
    html("div", { class: "item" },
      row(html("span", {}, `Copying keys into ${namespace}`), html("small", { class: "running" }, estimate(done, seconds))),
      bar(done / 100)));
}

const sources = (cluster) =>
  [html("option", { value: "" }, "All nodes"), ...cluster.nodes.map((each) => each.name).sort(compare).map((name) => html("option", {}, name))];

// A button for each name of an event, the most severe first. The selected one stays, so that it can be released.
function kinds({ events: all, omitted }) {
  const named = groups([...all].sort((a, b) => LEVELS.indexOf(a.level) - LEVELS.indexOf(b.level) || compare(a.event, b.event)), (each) => each.event);
  return (all.length || !selected.event ? named : [[selected.event, []]]).map(([name, alike]) =>
    choice("event", name, { class: alike[0]?.level ?? "" }, name, " ", small(number(alike.length + (omitted[name] ?? 0))), name === selected.event ? " ✕" : ""));
}

function events({ events: all, omitted, silent_nodes: silent }) {
  const more = Object.entries(omitted).map(([name, count]) => `${number(count)} ${name}`).join(", ");
  const notes = [
    more && `Older events not shown: ${more}. ${selected.event ? "Run `raftcache events --limit 5000` to see them." : "Select an event name to see them."}`,
    silent.length && `No response from ${silent.join(", ")}, so their latest events may be missing.`,
  ];
  return [...notes.map((text) => text && html("p", { class: "muted" }, prose(text))), all.length ? eventTable(all) : empty("No events match.")];
}

function eventTable(all) {
  return table(["Time", "Reported by", "Event", "Details"], all.map((each) => [
    small(moment(each.time_ms)), each.node,
    [html("span", { class: each.level, title: each.level }, each.event), small(each.count > 1 ? ` ×${each.count}` : "")],
    small(joined(
      each.shards.length && `shard ${each.shards.join(", ")}`,
      ...Object.entries(each.fields).map(([name, value]) => value && `${name}: ${value}`))),
  ]));
}

const identity = (cluster) => html("span", {}, joined(`cluster ${cluster.cluster}`, `feature level ${cluster.feature_level}`));

const account = ({ user, session }) =>
  user ? [html("b", {}, user), session && html("button", { id: "logout" }, "Log out")] : [];

// By the document that they show, then by the id of their place in the page.
export const VIEWS = {
  session: { account },
  cluster: { identity, summary, safety, findings, snapshots, restores, nodes, map, shards, sources },
  load: { charts, latencies, keys, failures },
  namespaces: { namespaces },
  clients: { clients, slow },
  jobs: { jobs, running: ({ jobs: all }) => all.some((job) => !job.ended_ms) && jobs({ jobs: all.filter((job) => !job.ended_ms) }) },
  events: { kinds, events },
};
