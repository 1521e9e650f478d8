// What all parts of the console share: building elements, formatting numbers, and calling the node.
//
// Keys, values, names and reasons are other people's text. They enter the page as text nodes and attributes, never as markup.

const TIMEOUT_MS = 15_000;

export const byId = (id) => document.getElementById(id);
const maker = (namespace) => (name, { style = {}, ...attributes } = {}, ...children) => {
  const element = document.createElementNS(namespace, name);
  for (const [key, value] of Object.entries(attributes)) element.setAttribute(key, value);
  for (const [key, value] of Object.entries(style)) element.style.setProperty(key, value);
  element.append(...children.flat(Infinity));
  return element;
};
export const html = maker("http://www.w3.org/1999/xhtml");
export const svg = maker("http://www.w3.org/2000/svg");

const compact = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });
export const number = (value) => (value == null ? "–" : compact.format(value));
export const duration = (ms) => (ms == null ? "–" : ms < 1000 ? `${number(ms)} ms` : `${number(ms / 1000)} s`);
export const percent = (share) => `${Math.round(100 * share)}%`;
export const plural = (count, noun) => `${count} ${noun}${count === 1 ? "" : "s"}`;
export const joined = (...parts) => parts.filter(Boolean).join(" · ");

export function bytes(count) {
  if (count == null) return "–";
  const power = Math.min(4, Math.floor(Math.log10(Math.max(1, count)) / 3));
  return `${number(count / 1024 ** power)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

export function period(ms) {
  const [unit, size] = Object.entries({ d: 86_400_000, h: 3_600_000, min: 60_000 }).find(([, each]) => ms >= 2 * each) ?? ["s", 1000];
  return `${Math.max(0, Math.round(ms / size))} ${unit}`;
}

export function moment(time) {
  const date = new Date(time);
  const day = date.toDateString() === new Date().toDateString() ? "" : `${date.toLocaleDateString()} `;
  return day + date.toTimeString().slice(0, 8);
}

export const small = (...text) => html("small", {}, text);
export const row = (...parts) => html("span", { class: "row" }, parts);
export const bar = (share, tone = "") => html("span", { class: `bar ${tone}`, style: { "--share": percent(share) } });
export const empty = (text) => html("p", { class: "empty" }, text);
export const prose = (text) => text.split("`").map((part, at) => (at % 2 ? html("code", {}, part) : part));
export const table = (head, rows) =>
  html("table", {},
    html("thead", {}, html("tr", {}, head.map((cell) => html("th", {}, cell)))),
    html("tbody", {}, rows.map((cells) => html("tr", {}, cells.map((cell) => html("td", {}, cell))))));

export function groups(items, keyOf) {
  const found = new Map();
  for (const item of items) found.set(keyOf(item), [...(found.get(keyOf(item)) ?? []), item]);
  return [...found];
}

// Leaves equal content alone, so that a command stays selected while somebody copies it.
export function show(id, content) {
  const place = byId(id);
  const fresh = place.cloneNode(false);
  fresh.append(...[content].flat().filter(Boolean));
  if (!place.isEqualNode(fresh)) place.replaceChildren(...fresh.childNodes);
}

// The node refuses a POST without this header, which the pages of other sites cannot set.
export const call = (name, method = "GET", headers = {}) =>
  fetch(`api/v1/${name}`, { method, headers: { "X-Requested-With": "console", ...headers }, signal: AbortSignal.timeout(TIMEOUT_MS) });
