// Who is here, and who cannot reach whom?

import { confirm } from "../dialog.js";
import { h } from "../dom.js";
import { apart, sentence } from "../facts.js";
import { bytes, count, nodeLabel, short, span } from "../format.js";
import { empty, headline, kept, section, sign } from "../parts.js";
import { table } from "../table.js";

export const mesh = { title: "Mesh", paths: () => ["nodes", "members", "reach", "models"], view };

/** How long a node that left stays on the page. */
const GONE_MS = 600_000;

/** @typedef {ReturnType<typeof apart>[number]} Apart */

/** @param {import("../parts.js").View} view */
function view(view) {
  const all = view.told("nodes")?.nodes;
  if (!all) return [empty(`The node does not report the mesh's members: ${view.error("nodes") ?? "no response"}.`)];
  const gone = lately(all, view);
  const nodes = all.filter((/** @type {any} */ n) => n.live || gone.has(n.record.node));
  const live = all.filter((/** @type {any} */ n) => n.live);
  const lost = nodes.filter((/** @type {any} */ n) => !n.live && !n.left);
  const standing = standings(view.told("members"));
  const releases = new Set(/** @type {string[]} */ (live.map((/** @type {any} */ n) => n.record.version)));
  const newest = [...releases].sort(byVersion).pop() ?? "";
  const views = view.told("reach")?.views ?? [];
  const missed = apart(views);
  const has = (/** @type {string} */ role) =>
    live.filter((/** @type {any} */ n) => n.record.roles.includes(role)).length;
  const roles = `${count(has("server"), "server")}, ${count(has("client"), "client")}, ${has("witness")} ${has("witness") === 1 ? "witness" : "witnesses"}`;
  return [
    headline({ ...verdict(live.length, lost, missed), why: roles }),
    live.length === 1 &&
      empty(
        "Others join with a ticket.",
        "`starling ticket > ticket.txt` writes one, `starling join ticket.txt` takes it.",
      ),
    (live.length > 1 || missed.length > 0) && section("Who cannot reach whom", reached(view, views, missed)),
    releases.size > 1 && section("Releases", h("p", null, behind(live, newest))),
    section(
      "Nodes",
      table(view, {
        name: "nodes",
        rows: nodes,
        key: (n) => n.record.node,
        words: (n) => [n.record.node, n.record.name, n.record.roles, n.record.version, n.record.device?.name, state(n)[1]].join(" "),
        columns: columns(view, standing, newest),
      }),
    ),
  ];
}

/** @param {number} live @param {any[]} lost @param {Apart[]} missed @returns {import("../facts.js").Verdict} */
function verdict(live, lost, missed) {
  const here = `${count(live, "node")} live`;
  const alone = missed.find((one) => one.isAlone);
  if (lost.length === 1) return { tone: "look", text: `${here}; ${nodeLabel(lost[0].record.node, lost[0].record.name)} has vanished.` };
  if (lost.length) return { tone: "look", text: `${here}; ${lost.length} vanished in the last 10 minutes.` };
  if (alone) return { tone: "look", text: `${here}, but no other node can reach ${short(alone.peer)}.` };
  if (missed.length) return { tone: "look", text: `${here}, but some cannot reach each other directly.` };
  return live === 1
    ? { tone: "calm", text: "This node is alone." }
    : { tone: "good", text: `${here}, and none is missing.` };
}

/** @param {any[]} live @param {string} newest */
function behind(live, newest) {
  const old = live.filter((n) => n.record.version !== newest).map((n) => short(n.record.node));
  const more = old.length > 8 ? " and others" : "";
  return `${old.length === 1 ? "One node runs" : `${old.length} nodes run`} an older release than ${newest}: ${old.slice(0, 8).join(", ")}${more}.`;
}

/** Whom others do not reach, and whose word that is. @param {import("../parts.js").View} view @param {any[]} views @param {Apart[]} missed */
function reached(view, views, missed) {
  const said = views.filter((one) => !one.error).length;
  const asked = `${count(said, "node")} reported just now${said < views.length ? `, ${views.length - said} did not` : ""}.`;
  const fine = said > 1 ? "All nodes reach the peers they need." : "This node reaches the peers it needs.";
  const names = (/** @type {string[]} */ ids) =>
    ids.length > 4
      ? `${ids.slice(0, 3).map(short).join(", ")} and ${ids.length - 3} others`
      : ids.map(short).join(", ");
  const line = (/** @type {Apart} */ one) => {
    const whom = one.isAlone ? `Nobody reaches ${short(one.peer)}` : `${names(one.by)} → ${short(one.peer)}`;
    const age = `For ${span(view.now - one.since)}, last tried ${span(view.now - one.at)} ago`;
    const word = one.isAlone ? ` by ${names(one.by)}` : "";
    return h(
      "li",
      { key: one.peer },
      sign(one.isAlone ? "bad" : "look"),
      ` ${whom}: ${sentence(one.errors.slice(0, 3).join("; "))}`,
      h("span", { class: "soft" }, ` ${age}${word}.`),
    );
  };
  return [
    missed.length > 0 && h("ul", { class: "plain", key: "missed" }, missed.slice(0, 20).map(line)),
    h("p", { class: "soft", key: "asked" }, missed.length ? asked : `${fine} ${asked}`),
  ];
}

/** Nodes that were here while this page was open, or whose last record is young, and are gone. @param {any[]} all @param {import("../parts.js").View} view */
function lately(all, view) {
  /** @type {Map<string, number>} */
  const since = kept(view, "gone", () => new Map());
  for (const n of all) {
    if (n.live) since.delete(n.record.node);
    else if (!since.has(n.record.node)) since.set(n.record.node, view.state.begun ? view.now : n.record.sequence);
  }
  view.state.begun = true;
  return new Map([...since].filter(([, at]) => view.now - at < GONE_MS));
}

/** @param {any} n @returns {[import("../parts.js").Tone, string]} */
function state(n) {
  if (!n.live) return n.left ? ["calm", "left"] : ["bad", "gone"];
  if (n.record.paused) return ["calm", "paused"];
  if (n.record.intake === "draining") return ["calm", "leaves"];
  if (n.record.intake === "full") return ["look", "store full"];
  return ["good", n.self ? "live, this node" : "live"];
}

/** @param {any} n */
function line(n) {
  if (n.self) return "this node";
  if (!n.line) return n.live ? "none needed" : "none";
  return n.line.line === "direct" ? "direct" : `relayed: ${n.line.why}`;
}

/** @param {any} n @param {any[]} models */
function load(n, models) {
  const queue = n.record.models.reduce((/** @type {number} */ sum, /** @type {any} */ m) => sum + m.queue, 0);
  const led = models.filter((m) => m.job && m.leader === n.record.node && !n.record.paused);
  const parts = led.map((m) => `trains ${m.model}`);
  if (queue) parts.push(count(queue, "request"));
  if (n.record.models.length && !parts.length) parts.push("idle");
  if (n.record.agent_slots) parts.push(count(n.record.agent_slots, "slot"));
  return parts.join(", ") || "not reported";
}

/** @param {import("../parts.js").View} view @param {Map<string, string>} standing @param {string} newest */
function columns(view, standing, newest) {
  /** @param {any} n */
  const cell = (n) => {
    const [tone, word] = state(n);
    return [sign(tone), `\u00a0${word}`];
  };
  return [
    {
      title: "Node",
      cell: (/** @type {any} */ n) => [
        h("code", { title: n.record.node }, short(n.record.node)),
        n.record.name && ` ${n.record.name}`,
        h("span", { class: "soft" }, ` ${host(n)}`),
      ],
      by: (/** @type {any} */ n) => n.record.node,
    },
    { title: "State", cell, by: (/** @type {any} */ n) => state(n)[1] },
    {
      title: "Role",
      cell: (/** @type {any} */ n) => n.record.roles.join(", "),
      by: (/** @type {any} */ n) => n.record.roles.join(),
    },
    {
      title: "Device",
      cell: (/** @type {any} */ n) => `${n.record.device?.name || "not measured"}`,
      by: (/** @type {any} */ n) => n.record.device?.name ?? "",
    },
    { title: "Connection", cell: line, by: line },
    { title: "Load", cell: (/** @type {any} */ n) => load(n, view.told("models")?.models ?? []) },
    {
      title: "Free disk",
      cell: (/** @type {any} */ n) => bytes(n.record.storage_free_bytes),
      by: (/** @type {any} */ n) => n.record.storage_free_bytes,
      right: true,
    },
    {
      title: "Release",
      cell: (/** @type {any} */ n) => (n.record.version === newest ? newest : [sign("look"), ` ${n.record.version}`]),
      by: (/** @type {any} */ n) => n.record.version,
    },
    {
      title: "Last seen",
      cell: (/** @type {any} */ n) => `${span(view.now - n.record.sequence)} ago`,
      by: (/** @type {any} */ n) => -n.record.sequence,
      right: true,
    },
    { title: "Access", cell: (/** @type {any} */ n) => may(view, n, standing.get(n.record.node)) },
  ];
}

/** The machine by the first address at which the node listens. @param {any} n */
function host(n) {
  return n.record.addresses?.[0]?.split("/")[2] ?? "";
}

/** @param {import("../parts.js").View} view @param {any} n @param {string | undefined} level */
function may(view, n, level) {
  const word = level ?? "untrusted";
  const decides = view.session.may_act && owns(view);
  if (!decides || n.self || level === "banned") return word;
  const node = n.record.node;
  const revoke = () =>
    confirm({
      title: `Ban node ${short(node)}?`,
      effect:
        "It loses its vote and is no longer authorized for this mesh's models. Its past contributions remain. `starling member invite` lifts the ban.",
      button: "Ban it",
      path: "members",
      body: { change: { revoke: { whom: node } } },
      done: `Node ${short(node)} is banned.`,
    });
  return [
    word,
    " ",
    h(
      "button",
      { type: "button", class: "small", onclick: revoke, "aria-label": `Revoke node ${short(node)}` },
      "Revoke",
    ),
  ];
}

/** Whether this node may shut others out. @param {import("../parts.js").View} view */
function owns({ told, session }) {
  return told("members")?.models.some((/** @type {any} */ m) => m.roster?.owners?.includes(session.node));
}

/** What each node may do for the mesh's models; the most that any of them grants. @param {any} members */
function standings(members) {
  /** @type {Map<string, string>} */
  const found = new Map();
  // Before there is a model, a ticket says it.
  for (const id of members?.trusted ?? []) found.set(id, "invited");
  for (const { roster } of members?.models ?? []) {
    for (const id of Object.keys(roster?.shut_out ?? {})) found.set(id, "banned");
    for (const id of Object.keys(roster?.members ?? {})) found.set(id, "invited");
  }
  for (const { roster } of members?.models ?? []) for (const id of roster?.owners ?? []) found.set(id, "owner");
  return found;
}

/** @param {string} a @param {string} b */
function byVersion(a, b) {
  return a.localeCompare(b, "en", { numeric: true });
}
