// The key browser. It asks the node only when its user acts, and keeps keys out of the page's address and history.

import { byId, bytes, call, empty, html, joined, period, plural, prose, row, show, small, table } from "./elements.js";

const COLUMNS = {
  hash: ["Field", "Value"], set: ["#", "Member"], list: ["Index", "Element"], zset: ["Score", "Member"], stream: ["Id", "Fields and values"],
};

// The latest request of each place in the page. The response to any other is dropped.
const requests = new Map();

// Returns the bytes of a typed prefix in hexadecimal. `\xNN` stands for one byte, as in the names that are shown.
const hex = (text) =>
  text.split(/\\x([0-9a-f]{2})/i)
    .map((part, at) => (at % 2 ? part : [...new TextEncoder().encode(part)].map((byte) => byte.toString(16).padStart(2, "0")).join("")))
    .join("");

const ttl = (key) => joined(key.ttl_ms !== null && period(key.ttl_ms), key.sliding && "sliding", key.leased && "lease") || "none";
const length = (key) => (key.type === "string" ? bytes(key.length) : plural(key.length, "element"));

function action(attributes, label, onclick) {
  return Object.assign(html("button", { type: "button", ...attributes }, label), { onclick });
}

// `starts` has the start of this page and of those before it. `next` is null on the last page.
const pager = (note, starts, next, open) =>
  row(small(note), html("span", { class: "pager" },
    starts.length > 1 ? action({ class: "previous" }, "Previous", () => open(starts.slice(0, -1))) : "",
    next !== null ? action({ class: "next" }, "Next", () => open([...starts, next])) : ""));

async function load(id, path, parameters, view) {
  const request = call(`${path}?${new URLSearchParams(parameters)}`)
    .then((response) => response.json())
    .catch(() => ({ error: "This node is not responding." }));
  requests.set(id, request);
  byId(id).classList.add("stale");
  const body = await request;
  if (requests.get(id) !== request) return;
  byId(id).classList.remove("stale");
  byId(id).replaceChildren(...(body.error ? [empty(prose(body.error))] : view(body)));
}

function list(query, cursors) {
  load("found", "keys", { ...query, cursor: cursors.at(-1) }, ({ keys, cursor }) => [
    keys.length
      ? html("div", { class: "scroll" }, table(["Key", "Type", "TTL", "Size"], keys.map((key) => [
        action({ title: key.key }, html("code", {}, key.key), () => open({ namespace: query.namespace, id: key.id }, [0])),
        key.type, ttl(key), length(key),
      ])))
      : empty(cursor === null ? "There are no keys with this prefix that you are allowed to read." : "No keys found yet. Select Next to continue the search."),
    pager(`Page ${cursors.length}`, cursors, cursor, (starts) => list(query, starts)),
  ]);
}

async function open(query, offsets) {
  await load("value", "key", { ...query, offset: offsets.at(-1) }, (key) => [
    html("h3", {}, html("code", {}, key.key)),
    small(joined(key.type, length(key), `TTL ${ttl(key)}`, `uses ${bytes(key.used_bytes)} of the quota`)),
    html("div", { class: "scroll" },
      key.elements
        ? table(COLUMNS[key.type], key.elements.map((cells) => cells.map((cell) => html("code", {}, cell))))
        : html("pre", {}, key.value)),
    pager(
      key.end > key.offset ? `${key.elements ? "Elements" : "Bytes"} ${key.offset + 1} to ${key.end} of ${key.length}` : "Empty",
      offsets, key.end < key.length ? key.end : null, (starts) => open(query, starts)),
  ]);
  byId("value").scrollIntoView({ block: "nearest" });
}

function clear() {
  requests.clear();
  show("found", []);
  show("value", empty("Select a key to see its value."));
  byId("value").classList.remove("stale");
}

function search(event) {
  event?.preventDefault();
  const { namespace, prefix } = byId("search").elements;
  clear();
  list({ namespace: namespace.value, prefix: hex(prefix.value) }, [""]);
}

// Offers these namespaces. The first call also lists the keys of the one that has most.
export function openKeyBrowser(namespaces) {
  const choice = byId("namespace");
  const chosen = namespaces.find((each) => each.name === choice.value);
  show("namespace", namespaces.map((each) => html("option", {}, each.name)));
  choice.value = (chosen ?? namespaces.reduce((most, each) => (each.keys > most.keys ? each : most))).name;
  if (!chosen) search();
}

// Removes all keys and values from the page.
export function closeKeyBrowser() {
  clear();
  show("namespace", []);
  byId("search").reset();
}

byId("search").addEventListener("submit", search);
byId("namespace").addEventListener("change", search);
