// The console: fetches the JSON documents of the open tab, draws their views, and lets people sign in and out.

import { byId, call, html, moment, prose, show } from "./elements.js";
import { closeKeyBrowser, openKeyBrowser } from "./keys.js";
import { VIEWS, selected, verdict } from "./views.js";

const REFRESH_MS = 5_000;
const TYPING_MS = 250;
const RESTART_MS = 60_000; // how long the node that serves the page may be silent before that is shown as an error
const SILENT = "This node is not responding, so the grayed-out sections are out of date. If the node is restarting, the page will resume automatically. You can also open the console on any other node.";
const LARGE_CELLS_MAX = 80;
const LARGE_NODES_MAX = 15;

const NO_LOAD = { nodes: [], shards: [], namespaces: [], history: {} };
// The documents that each tab needs besides those of the summary.
const TABS = { overview: ["jobs"], cluster: ["jobs"], history: ["events"], requests: ["clients"], browser: [] };
const SUMMARY = ["session", "cluster", "load", "namespaces"];
const documents = {};
const errors = new Map(); // by document; it keeps its last content, greyed out
let silentSince = null;

// --- The page ---

const openTab = () => Object.keys(TABS).find((name) => location.hash === `#${name}`) ?? "overview";

function eventQuery() {
  const conditions = [...new FormData(byId("filter")), ["event", selected.event]];
  return `?${new URLSearchParams(conditions.filter(([, value]) => value))}`;
}

function showTab() {
  for (const part of document.querySelectorAll("[data-tabs]")) part.hidden = !part.dataset.tabs.split(" ").includes(openTab());
  for (const link of document.querySelectorAll("nav a")) link.ariaCurrent = link.hash === `#${openTab()}` ? "page" : null;
  if (openTab() === "browser" && documents.namespaces) openKeyBrowser(documents.namespaces.namespaces);
}

function draw() {
  showTab();
  const { cluster } = documents;
  const load = errors.has("load") ? NO_LOAD : documents.load;
  const [focused, source] = [document.activeElement.id, byId("sources").value];
  if (!cluster?.nodes.some((each) => each.node === selected.node)) selected.node = null;
  byId("nodes").classList.toggle("dense", cluster?.nodes.length > LARGE_NODES_MAX);
  byId("map").classList.toggle("dense", cluster?.shards.length > LARGE_CELLS_MAX);
  for (const [name, views] of Object.entries(VIEWS)) {
    for (const [id, view] of Object.entries(views)) {
      byId(id).classList.toggle("stale", errors.has(name));
      if (documents[name]) show(id, view(documents[name], load, documents));
    }
  }
  byId("sources").value = cluster?.nodes.some((each) => each.name === source) ? source : "";
  silentSince = [...errors.values()].includes(SILENT) ? (silentSince ?? Date.now()) : null;
  const tone = (text) => (text === SILENT && Date.now() - silentSince < RESTART_MS ? "waiting" : "");
  show("errors", [...new Set(errors.values())].map((text) => html("p", { class: tone(text) }, prose(text))));
  document.title = `${errors.has("cluster") ? "Unknown" : verdict(cluster)[0]} · raftcache`;
  if (focused) byId(focused)?.focus({ preventScroll: true });
}

// Returns what to tell the user above the login form if the node wants other credentials, and otherwise null.
async function fetchDocument(name) {
  try {
    const response = await call(name === "events" ? name + eventQuery() : name);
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
    errors.set(name, SILENT);
  }
  return null;
}

let timer = null;
let refreshing = false;

function refreshIfLive() {
  if (!document.hidden && byId("live").checked) refresh();
}

async function refresh() {
  clearTimeout(timer);
  if (refreshing || !byId("login").hidden) return;
  refreshing = true;
  const [tab, query] = [openTab(), eventQuery()];
  const needed = [...SUMMARY, ...TABS[tab]];
  for (const name of errors.keys()) if (!needed.includes(name)) errors.delete(name);
  const refusal = (await Promise.all(needed.map(fetchDocument))).find((each) => each !== null);
  refreshing = false;
  if (refusal !== undefined) return askForCredentials(refusal);
  document.querySelector("main").hidden = false;
  clearTimeout(timer);
  timer = tab === openTab() && query === eventQuery() ? setTimeout(refreshIfLive, REFRESH_MS) : setTimeout(refresh);
  draw();
  if (!errors.has("cluster")) byId("updated").textContent = `updated ${moment(Date.now())}`;
}

// --- Signing in and out ---

// Removes all that the last user has seen from the page, and shows the login form.
function askForCredentials(refusal) {
  for (const name of Object.keys(documents)) documents[name] = null;
  errors.clear();
  closeKeyBrowser();
  byId("filter").reset();
  for (const id of ["errors", "updated", ...Object.values(VIEWS).flatMap(Object.keys)]) show(id, []);
  show("refusal", refusal);
  document.title = "Log in · raftcache";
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
    show("refusal", "This node is not responding.");
  }
  secret.value = "";
  form.querySelector("button").disabled = false;
}

async function signOut() {
  const response = await call("logout", "POST").catch(() => null);
  if (response?.ok) location.reload();
  else show("errors", html("p", {}, "This node is not responding, so you are still logged in."));
}

byId("login").addEventListener("submit", signIn);
byId("filter").addEventListener("submit", (event) => event.preventDefault());
byId("filter").addEventListener("input", () => {
  clearTimeout(timer);
  timer = setTimeout(refresh, TYPING_MS);
});
document.addEventListener("click", ({ target }) => {
  if (target.id === "logout") return signOut();
  const button = target.closest("main button[name]");
  if (!button) return;
  selected[button.name] = selected[button.name] === button.value ? null : button.value;
  if (button.name === "event") return refresh();
  location.hash = "cluster";
  draw();
});
document.addEventListener("visibilitychange", refreshIfLive);
byId("live").addEventListener("change", refreshIfLive);
window.addEventListener("hashchange", () => {
  showTab();
  refresh();
});
refresh();
