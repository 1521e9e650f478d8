// The console: fetches five JSON documents and draws them. Each view is a function from documents to elements.
//
// Names of keys, nodes and reasons are other people's text. They enter the page as text nodes and attributes, never as markup.

const REFRESH_MS = 5_000;
const TIMEOUT_MS = 15_000;
const SHARD_ROWS_MAX = 8;
const LIKE_FINDINGS_MAX = 3;
const LARGE_CELLS_MAX = 80;
const LARGE_NODES_MAX = 15;
const CATALOG = 0;

const NO_LOAD = { nodes: [], shards: [], history: {} };
const documents = { session: null, cluster: null, load: null, jobs: null, events: null };
const errors = new Map(); // by document; it keeps its last content, greyed out
const selected = { node: null, shard: null };

// --- Elements and words ---

const byId = (id) => document.getElementById(id);
const maker = (namespace) => (name, { style = {}, ...attributes } = {}, ...children) => {
  const element = document.createElementNS(namespace, name);
  for (const [key, value] of Object.entries(attributes)) element.setAttribute(key, value);
  for (const [key, value] of Object.entries(style)) element.style.setProperty(key, value);
  element.append(...children.flat(Infinity));
  return element;
};
const html = maker("http://www.w3.org/1999/xhtml");
const svg = maker("http://www.w3.org/2000/svg");

const compact = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });
const number = (value) => (value == null ? "–" : compact.format(value));
const duration = (ms) => (ms == null ? "–" : ms < 1000 ? `${number(ms)} ms` : `${number(ms / 1000)} s`);
const percent = (share) => `${Math.round(100 * share)}%`;
const plural = (count, noun) => `${count} ${noun}${count === 1 ? "" : "s"}`;
const joined = (...parts) => parts.filter(Boolean).join(" · ");
const shardName = (shard) => (shard === CATALOG ? "catalog" : String(shard));

function moment(time) {
  const date = new Date(time);
  const day = date.toDateString() === new Date().toDateString() ? "" : `${date.toLocaleDateString()} `;
  return day + date.toTimeString().slice(0, 8);
}

const small = (...text) => html("small", {}, text);
const row = (...parts) => html("span", { class: "row" }, parts);
const bar = (share) => html("span", { class: "bar", style: { "--share": percent(share) } });
const empty = (text) => html("p", { class: "empty" }, text);
const prose = (text) => text.split("`").map((part, at) => (at % 2 ? html("code", {}, part) : part));
const table = (head, rows) =>
  html("table", {},
    html("thead", {}, html("tr", {}, head.map((cell) => html("th", {}, cell)))),
    html("tbody", {}, rows.map((cells) => html("tr", {}, cells.map((cell) => html("td", {}, cell))))));
const choice = (kind, value, attributes, ...children) =>
  html("button",
    { id: `${kind}-${value}`, name: kind, value, "aria-pressed": selected[kind] === String(value), ...attributes },
    children);

function groups(items, keyOf) {
  const found = new Map();
  for (const item of items) found.set(keyOf(item), [...(found.get(keyOf(item)) ?? []), item]);
  return [...found];
}

// --- Views ---

function verdict(cluster) {
  if (cluster.failure_tolerance < 0) return ["Quorum lost", "error"];
  return cluster.healthy ? ["Healthy", "good"] : ["Needs attention", "warning"];
}

function summary(cluster, load) {
  const shards = cluster.shards.filter((each) => each.shard !== CATALOG);
  const part = (items, test) => `${items.filter(test).length} of ${items.length}`;
  const counted = shards.every((each) => each.keys !== null);
  return [
    ["Cluster", ...verdict(cluster)],
    ["Nodes up", part(cluster.nodes, (each) => each.alive)],
    ["Shards with a leader", part(shards, (each) => each.leader)],
    ["Survives the loss of", plural(Math.max(0, cluster.failure_tolerance), "node")],
    ["Keys", number(counted ? shards.reduce((sum, each) => sum + each.keys, 0) : null)],
    ["Operations per second", number(load.history.operations_per_second?.[0])],
  ].map(([label, value, tone = ""]) => html("div", {}, small(label), html("b", { class: tone }, value)));
}

// One entry for each kind: two lost nodes can mean a thousand findings.
function findings(cluster) {
  return groups(cluster.findings, (each) => each.code).map(([, alike]) =>
    html("div", { class: "item" },
      alike.slice(0, LIKE_FINDINGS_MAX).map(({ severity, text, since_ms: since }) =>
        row(html("b", { class: severity }, prose(text)), small(since ? `since ${moment(since)}` : ""))),
      alike.length > LIKE_FINDINGS_MAX ? row(small(`and ${alike.length - LIKE_FINDINGS_MAX} more`)) : "",
      prose(alike[0].advice)));
}

function charts({ history, window_seconds: step }) {
  return [
    chart("Throughput", "Of nodes that are up", number, step, { "operations/s": history.operations_per_second }),
    chart("Get latency", "Slowest node", duration, step, { p99: history.get_p99_ms, p50: history.get_p50_ms }),
    chart("Put latency", "Slowest node", duration, step, { p99: history.put_p99_ms, p50: history.put_p50_ms }),
    chart("Disk and CPU", "Slowest node, p99", duration, step, { fsync: history.fsync_p99_ms, "loop lag": history.loop_lag_p99_ms }),
  ];
}

// `lines`: values by label, newest first, `step` seconds apart. A null is a gap.
function chart(title, note, format, step, lines) {
  const [left, right, top, bottom] = [44, 278, 8, 92];
  const series = Object.entries(lines).map(([label, values = []]) => ({ label, values }));
  const minutes = Math.max(1, Math.ceil(((series[0].values.length - 1) * step) / 60));
  const highest = Math.max(1, ...series.flatMap((each) => each.values));
  const ceiling = [1, 2, 4, 6, 10].map((each) => each * 10 ** Math.floor(Math.log10(highest))).find((each) => each >= highest);
  const width = ((right - left) * step) / (60 * minutes);
  const x = (age) => right - age * width;
  const y = (value) => bottom - ((bottom - top) * value) / ceiling;
  const path = (values) =>
    values.map((value, age) => (value === null ? "" : `${values[age - 1] == null ? "M" : "L"}${x(age)} ${y(value)}h0`)).join("");
  const reading = (each, age) => `${each.label} ${format(each.values[age])}`;
  return html("section", {},
    html("h2", {}, title, small(note)),
    svg("svg", { viewBox: "0 0 280 108", role: "img", "aria-label": title },
      [0, ceiling / 2, ceiling].map((value) => [
        svg("line", { x1: left, x2: right, y1: y(value), y2: y(value) }),
        svg("text", { x: left - 6, y: y(value) + 3, "text-anchor": "end" }, format(value)),
      ]),
      svg("text", { x: left, y: bottom + 13 }, `${minutes} min ago`),
      svg("text", { x: right, y: bottom + 13, "text-anchor": "end" }, "now"),
      series.map((each, at) => svg("path", { class: `series${at}`, d: path(each.values) })),
      series[0].values.map((_, age) =>
        svg("rect", { x: x(age) - width / 2, y: top, width, height: bottom - top },
          svg("title", {}, joined(`${age * step} s ago`, ...series.map((each) => reading(each, age))))))),
    html("p", { class: "legend" },
      series.map((each, at) => html("span", {}, html("i", { class: `series${at}` }), reading(each, 0)))));
}

function nodes(cluster, load) {
  const loads = new Map(load.nodes.map((each) => [each.node, each]));
  const site = (node) => joined(...["zone", "rack", "host"].map((label) => node.labels[label] && `${label} ${node.labels[label]}`));
  const { compare } = new Intl.Collator("en", { numeric: true });
  const sorted = [...cluster.nodes].sort((a, b) => compare(site(a), site(b)) || compare(a.name, b.name));
  return groups(sorted, site).map(([label, members]) =>
    html("div", { class: "site", style: { "--count": members.length } },
      small(label), html("div", {}, members.map((node) => nodeCard(node, loads.get(node.node))))));
}

function nodeCard(node, load) {
  const [state, tone] = !node.alive ? ["down", "error"] : node.state === "active" ? ["up", "good"] : [node.state, "warning"];
  const details = [
    load ? joined(`CPU ${percent(load.cpu_cores)}`, `${number(load.operations_per_second)} ops/s`) : "load unknown",
    joined(`leads ${node.leaders} of ${node.replicas}`, load?.fsync_p99_ms && `fsync p99 ${duration(load.fsync_p99_ms)}`),
    joined(node.client_address, node.version),
  ];
  return choice("node", node.node, { class: "node", title: details.join("\n") },
    row(html("b", {}, node.name), html("small", { class: tone }, `● ${state}`)),
    bar(load?.cpu_cores ?? 0),
    details.map((text) => html("small", { class: "detail" }, text)));
}

function ratedShards(cluster, load) {
  const rates = new Map(load.shards.map((each) => [each.shard, each.requests_per_second]));
  const highest = Math.max(1, ...rates.values());
  return cluster.shards.map((shard) => ({
    ...shard,
    rate: load.nodes.length ? (rates.get(shard.shard) ?? 0) : null,
    share: (rates.get(shard.shard) ?? 0) / highest,
    trouble: !shard.leader ? "leaderless" : shard.change ? "changing" : shard.silent.length ? "degraded" : "",
    elsewhere: selected.node !== null && !shard.nodes.includes(selected.node),
  }));
}

function map(cluster, load) {
  return ratedShards(cluster, load).map(({ shard, rate, share, trouble, elsewhere }) =>
    choice("shard", shard, {
      class: `${trouble} ${share > 0.5 ? "hot" : ""} ${elsewhere ? "elsewhere" : ""}`,
      style: { "--share": percent(Math.sqrt(share)) }, // one hot shard must not make all others look idle
      title: joined(`shard ${shardName(shard)}`, `${number(rate)} requests/s`, trouble),
    }, shard));
}

function shards(cluster, load) {
  const names = new Map(cluster.nodes.map((each) => [each.node, each.name]));
  const urgency = (each) => (String(each.shard) === selected.shard ? 2 : each.leader ? 0 : 1);
  const replica = (shard, node) =>
    shard.silent.includes(node)
      ? html("s", { class: "error" }, names.get(node))
      : html(node === shard.leader ? "b" : "span", {}, names.get(node));
  const rows = ratedShards(cluster, load)
    .filter((each) => !each.elsewhere || urgency(each) === 2)
    .sort((a, b) => urgency(b) - urgency(a) || b.rate - a.rate)
    .slice(0, SHARD_ROWS_MAX)
    .map((each) => [
      shardName(each.shard), number(each.rate), bar(each.share), number(each.keys),
      [
        each.nodes.map((node, at) => [at ? ", " : "", replica(each, node)]), " ",
        small(joined(!each.leader && "no leader", each.change)),
      ],
    ]);
  return table(["Shard", "Requests/s", "Load", "Keys", "Replicas, leader in bold"], rows);
}

function keys({ hot_keys: hot }) {
  if (!hot.length) return empty("No key stands out.");
  const rows = hot.map(({ key, namespace, shard, operations_per_second: rate }) => [
    key === null ? small("hidden") : html("code", { title: key }, key),
    namespace ?? "–", shard, number(rate), bar(rate / hot[0].operations_per_second),
  ]);
  const rule = "A name is shown to those who may read the key, as far as the setting `console.key_names` allows.";
  const hint = hot.some((each) => each.key === null) ? small(prose(rule)) : "";
  return [table(["Key", "Namespace", "Shard", "Ops/s", "Load"], rows), hint];
}

function jobs({ jobs: all }) {
  if (!all.length) return empty("No changes yet.");
  return all.map((job) =>
    html("div", { class: "item" },
      row(html("span", {}, small(`#${job.id} `), job.what), html("small", { class: job.state }, job.state)),
      job.ended_ms ? "" : bar(job.done / (job.total || 1)),
      small(prose(joined(
        moment(job.ended_ms || job.submitted_ms), `by ${job.by}`, job.total > 1 && `${job.done} of ${job.total}`, job.reason, job.note)))));
}

function events({ events: all }) {
  if (!all.length) return empty("No events yet.");
  return table(["Time", "Node", "Event", "Details"], all.map((each) => [
    small(moment(each.time_ms)), each.node,
    [html("span", { class: each.level }, each.event), small(each.count > 1 ? ` ×${each.count}` : "")],
    small(joined(
      each.shards.length && `shard ${each.shards.join(", ")}`,
      ...Object.entries(each.fields).map(([name, value]) => value && `${name}: ${value}`))),
  ]));
}

const identity = (cluster) => html("span", {}, joined(`cluster ${cluster.cluster}`, `feature level ${cluster.feature_level}`));

const account = ({ user, session }) =>
  user ? [html("b", {}, user), session && html("button", { id: "logout" }, "Sign out")] : [];

// By the document that they show, then by the id of their place in the page.
const VIEWS = {
  session: { account }, cluster: { identity, summary, findings, nodes, map, shards }, load: { charts, keys }, jobs: { jobs }, events: { events },
};

// --- The page ---

// Leaves equal content alone, so that a command stays selected while somebody copies it.
function show(id, content) {
  const place = byId(id);
  const fresh = place.cloneNode(false);
  fresh.append(...[content].flat().filter(Boolean));
  if (!place.isEqualNode(fresh)) place.replaceChildren(...fresh.childNodes);
}

function draw() {
  const { cluster } = documents;
  const load = errors.has("load") ? NO_LOAD : documents.load;
  const focused = document.activeElement.id;
  if (!cluster?.nodes.some((each) => each.node === selected.node)) selected.node = null;
  byId("nodes").classList.toggle("dense", cluster?.nodes.length > LARGE_NODES_MAX);
  byId("map").classList.toggle("dense", cluster?.shards.length > LARGE_CELLS_MAX);
  for (const [name, views] of Object.entries(VIEWS)) {
    for (const [id, view] of Object.entries(views)) {
      byId(id).classList.toggle("stale", errors.has(name));
      if (documents[name]) show(id, view(documents[name], load));
    }
  }
  show("errors", [...new Set(errors.values())].map((text) => html("p", {}, prose(text))));
  document.title = `${errors.has("cluster") ? "Unknown" : verdict(cluster)[0]} · raftcache`;
  if (focused) byId(focused)?.focus({ preventScroll: true });
}

// The node refuses a POST without this header, which the pages of other sites cannot set.
const call = (name, method = "GET", headers = {}) =>
  fetch(`api/v1/${name}`, { method, headers: { "X-Requested-With": "console", ...headers }, signal: AbortSignal.timeout(TIMEOUT_MS) });

// Returns what to tell the user above the login form if the node wants other credentials, and otherwise null.
async function fetchDocument(name) {
  try {
    const response = await call(name);
    const body = await response.json();
    if (response.status === 401) return documents.session ? "Your session has ended." : "";
    if (response.status === 403) return body.error;
    if (response.ok) {
      documents[name] = body;
      errors.delete(name);
    } else {
      errors.set(name, body.error ?? response.statusText);
    }
  } catch {
    errors.set(name, "This node does not respond. Grey parts are out of date. Any other node serves the same console.");
  }
  return null;
}

let timer = null;
let refreshing = false;

async function refresh() {
  clearTimeout(timer);
  if (refreshing || document.hidden || !byId("live").checked || !byId("login").hidden) return;
  refreshing = true;
  const refusal = (await Promise.all(Object.keys(documents).map(fetchDocument))).find((each) => each !== null);
  refreshing = false;
  if (refusal !== undefined) return askForCredentials(refusal);
  document.querySelector("main").hidden = false;
  timer = setTimeout(refresh, REFRESH_MS);
  draw();
  if (!errors.has("cluster")) byId("updated").textContent = `updated ${moment(Date.now())}`;
}

// --- Signing in and out ---

// Removes all that the last user has seen from the page, and shows the login form.
function askForCredentials(refusal) {
  for (const name of Object.keys(documents)) documents[name] = null;
  errors.clear();
  for (const id of ["errors", "updated", ...Object.values(VIEWS).flatMap(Object.keys)]) show(id, []);
  show("refusal", refusal);
  document.title = "Sign in · raftcache";
  document.querySelector("main").hidden = true;
  byId("login").hidden = false;
  byId("login").elements.user.focus();
}

async function signIn(event) {
  event.preventDefault();
  const form = byId("login");
  const { user, secret } = form.elements;
  // Basic takes any characters, and a token in place of the password.
  const credentials = btoa(String.fromCharCode(...new TextEncoder().encode(`${user.value.trim()}:${secret.value}`)));
  form.querySelector("button").disabled = true;
  try {
    const response = await call("login", "POST", { Authorization: `Basic ${credentials}` });
    if (response.ok) {
      form.hidden = true;
      byId("live").checked = true;
      refresh();
    } else {
      show("refusal", prose((await response.json()).error));
    }
  } catch {
    show("refusal", "This node does not respond.");
  }
  secret.value = "";
  form.querySelector("button").disabled = false;
}

async function signOut() {
  const response = await call("logout", "POST").catch(() => null);
  if (response?.ok) location.reload();
  else show("errors", html("p", {}, "This node does not respond, so you are still signed in."));
}

byId("login").addEventListener("submit", signIn);
document.addEventListener("click", ({ target }) => {
  if (target.id === "logout") return signOut();
  const button = target.closest("main button");
  if (!button) return;
  selected[button.name] = selected[button.name] === button.value ? null : button.value;
  draw();
});
document.addEventListener("visibilitychange", refresh);
byId("live").addEventListener("change", refresh);
refresh();
