// The page's frame: who may look, which page is shown, and drawing it anew when something changed.

import { h, render } from "./dom.js";
import { sentence } from "./facts.js";
import { clock, short, span } from "./format.js";
import { now } from "./pages/now.js";
import { empty, prose } from "./parts.js";
import { BASE, Refused, enter } from "./session.js";
import { follow } from "./watch.js";

/**
 * @typedef {{
 *   title: string, paths: (args: string[]) => string[],
 *   view: (view: import("./parts.js").View) => import("./dom.js").Child,
 * }} Page
 */

/** All but the first are fetched when they are shown, so that this one comes sooner. @type {Record<string, () => Promise<Page>>} */
const PAGES = {
  now: async () => now,
  mesh: async () => (await import("./pages/mesh.js")).mesh,
  model: async () => (await import("./pages/model.js")).model,
  jobs: async () => (await import("./pages/jobs.js")).jobs,
  job: async () => (await import("./pages/job.js")).job,
  episodes: async () => (await import("./pages/episodes.js")).episodes,
  episode: async () => (await import("./pages/episode.js")).episode,
  group: async () => (await import("./pages/group.js")).group,
  agents: async () => (await import("./pages/agents.js")).agents,
  machine: async () => (await import("./pages/machine.js")).machine,
};
/** Where the menu leads, and the pages that belong to each entry. */
const MENU = [
  ["now", "Now", []],
  ["mesh", "Mesh", []],
  ["jobs", "Jobs", ["job"]],
  ["episodes", "Episodes", ["episode", "group"]],
  ["model", "Models", []],
  ["agents", "Agents", []],
  ["machine", "My machine", []],
];

const root = /** @type {HTMLElement} */ (document.getElementById("page"));
/** @type {import("./session.js").Session} */
let session;
/** @type {import("./watch.js").Seen | null} */
let seen = null;
/** What a page keeps while it is open: filters, chosen tabs, what it fetched. @type {Record<string, any>} */
let state = {};
let open = { name: "now", args: /** @type {string[]} */ ([]) };
/** The open page, once it is here. @type {Page | null} */
let page = null;
let stop = new AbortController();
let isDue = false;

/** Draws at most once a frame. */
function redraw() {
  if (isDue) return;
  isDue = true;
  requestAnimationFrame(() => {
    isDue = false;
    draw();
  });
}

function draw() {
  const told = (/** @type {string} */ path) => seen?.told.get(path)?.data;
  const error = (/** @type {string} */ path) => seen?.told.get(path)?.error?.message;
  const view = { told, error, args: open.args, now: Date.now(), session, state, redraw };
  const shown = page?.paths(open.args).every((path) => seen?.told.has(path)) ? page : null;
  const address = [open.name, ...open.args].join("/");
  document.title = page ? `${page.title} · Starling` : "Starling";
  render(root, [
    h("a", { class: "skip", href: "#content", onclick: skip }, "Skip to the content"),
    h("nav", { "aria-label": "Pages" }, brand(), h("ul", null, MENU.map(entry))),
    h(
      "main",
      { id: "content", tabindex: "-1", key: address, "data-page": shown && address },
      session.isPreview &&
        empty("This browser has full access, so it shows more than the read-only link does.", "Try the link in a private window."),
      seen?.lost && lost(seen),
      shown ? shown.view(view) : h("p", { class: "soft", key: "asking" }, "Asking the node …"),
    ),
  ]);
  // For tests, and for whoever wonders: when the first page was there, in milliseconds after it was asked for.
  if (shown && !root.dataset.since) {
    root.dataset.since = String(Math.round(performance.now()));
    // The others are here before somebody wants them, also if the node is lost by then.
    requestIdleCallback(() => Object.values(PAGES).forEach((fetched) => void fetched()));
  }
}

function brand() {
  const rights = session.may_act ? null : `Read only, until ${clock(session.ends)}`;
  return h(
    "div",
    { class: "brand" },
    h("img", { src: `${BASE}icon.svg`, alt: "", width: 24, height: 24 }),
    h("div", null, h("strong", null, "Starling"), h("span", { class: "soft" }, `node ${short(session.node)}`)),
    rights && h("span", { class: "badge" }, rights),
  );
}

/** @param {any[]} entry */
function entry([name, title, more]) {
  const isOpen = open.name === name || more.includes(open.name);
  return h("li", null, h("a", { href: `#/${name}`, "aria-current": isOpen ? "page" : undefined }, title));
}

/** @param {Event} event */
function skip(event) {
  event.preventDefault();
  document.getElementById("content")?.focus();
}

/** @param {import("./watch.js").Seen} seen */
function lost(seen) {
  const ago = span(Date.now() - seen.heard);
  return h(
    "p",
    { class: "lost", role: "alert", key: "lost" },
    `✕ ${sentence(seen.lost ?? "")} This data is from ${ago} ago. The dashboard retries every second.`,
  );
}

/** Shows the page that the address names. */
function go() {
  const [name, ...args] = location.hash.replace(/^#\/?/, "").split("/").map(decodeURIComponent);
  if (name === "content") return;
  open = Object.hasOwn(PAGES, name) ? { name, args } : { name: "now", args: [] };
  state = { ...history.state };
  seen = null;
  page = null;
  stop.abort();
  stop = new AbortController();
  watch(stop.signal).catch(closed);
  redraw();
  window.scrollTo(0, 0);
}

/** Fetches the open page, and keeps it up to date until `signal` ends that. @param {AbortSignal} signal */
async function watch(signal) {
  const fetched = await PAGES[open.name]();
  if (signal.aborted) return;
  page = fetched;
  await follow(page.paths(open.args), signal, (news) => {
    if (signal.aborted) return;
    seen = news;
    redraw();
  });
}

/** Who has no session, or none any more, is told how to get one. @param {unknown} error */
function closed(error) {
  stop.abort();
  const isKnown = error instanceof Refused && error.code !== undefined && error.code !== "no_session";
  const why = isKnown && prose(sentence(error.message));
  document.title = "Starling";
  render(root, [
    h(
      "main",
      { class: "door", id: "content" },
      h("img", { src: `${BASE}icon.svg`, alt: "", width: 48, height: 48 }),
      h("h1", null, "You need a sign-in link to open the dashboard"),
      why && h("p", null, why),
      h("p", null, prose("On the node's machine, `starling dashboard` prints a new one, and opens it.")),
      h(
        "p",
        { class: "soft" },
        prose("Ask whoever runs the node for `starling dashboard --read-only` if you are a guest."),
      ),
    ),
  ]);
}

// Ages grow while nothing else changes.
setInterval(() => seen && !stop.signal.aborted && redraw(), 10_000);

addEventListener("hashchange", () => {
  // A link that is pasted into an open tab changes only the fragment, so the browser loads nothing.
  if (location.hash.startsWith("#code=")) location.reload();
  else if (session) go();
});

try {
  session = await enter();
  go();
} catch (error) {
  closed(error);
}
