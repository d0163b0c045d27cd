// Did my new agent break something?

import { confirm } from "../dialog.js";
import { h } from "../dom.js";
import { sentence } from "../facts.js";
import { bytes, clock, count, figure, short } from "../format.js";
import { empty, facts, headline, section, sign } from "../parts.js";
import { table } from "../table.js";

export const agents = {
  title: "Agents",
  paths: (/** @type {string[]} */ [model]) => ["now", "models", ...(model ? [`agents?model=${model}`] : [])],
  view,
};

/** @param {import("../parts.js").View} view */
function view(view) {
  const models = (view.told("models")?.models ?? []).map((/** @type {any} */ m) => m.model);
  const chosen = view.args[0];
  if (!chosen && models.length) {
    // The only model, or the first, needs no click.
    location.replace(`#/agents/${encodeURIComponent(models[0])}`);
  }
  const told = view.told(`agents?model=${chosen}`);
  const own = view.told("now")?.status.agents;
  const bundles = told?.bundles ?? [];
  const current = bundles.find((/** @type {any} */ b) => b.standing === "current");
  const canary = bundles.find((/** @type {any} */ b) => b.standing?.canary);
  return [
    headline(troubled(view.told("now")) ?? verdict(chosen, told, current, canary, view)),
    models.length > 1 &&
      h(
        "p",
        { key: "models", class: "tabs" },
        models.map((/** @type {string} */ m) =>
          h(
            "a",
            { key: m, href: `#/agents/${encodeURIComponent(m)}`, "aria-current": m === chosen ? "page" : undefined },
            m,
          ),
        ),
      ),
    section(
      "Deployed agents",
      bundles.length
        ? list(view, chosen, told)
        : empty(
            "None is deployed: clients run the programs that they were started with.",
            "`starling agent deploy DIR` deploys one to all clients that accept deployed agents.",
          ),
    ),
    bundles
      .filter((/** @type {any} */ b) => b.newest_failure)
      .slice(0, 2)
      .map(failure),
    own && section("This node's agents", mine(own)),
  ];
}

/** What is wrong with agents on this node, or on the clients of a model that it leads. @param {any} now @returns {import("../facts.js").Verdict | null} */
function troubled(now) {
  const wait = now?.waits.find((/** @type {import("../facts.js").Wait} */ w) => w.reason === "agents_fail");
  return wait && { tone: "look", text: wait.title, why: wait.details.map(sentence).join(" ") };
}

/** @param {string} model @param {any} told @param {any} current @param {any} canary @param {import("../parts.js").View} view @returns {import("../facts.js").Verdict} */
function verdict(model, told, current, canary, view) {
  if (!model) return { tone: "calm", text: "The mesh has no model, so no agents yet." };
  if (!told)
    return { tone: "look", text: "It is not known which agents run.", why: view.error(`agents?model=${model}`) };
  if (!current) return { tone: "calm", text: `No agent is deployed to the clients of ${model}.` };
  const rate = (/** @type {any} */ b) => b.failed / Math.max(1, b.ended + b.failed);
  const fails = (/** @type {any} */ b) => `${b.name} fails ${Math.round(100 * rate(b))} % of its episodes`;
  if (canary && rate(canary) > rate(current) + 0.05)
    return { tone: "look", text: `${fails(canary)}, more than ${current.name} before it.` };
  if (rate(current) > 0.2) return { tone: "look", text: `${fails(current)}.` };
  return {
    tone: "good",
    text: `${current.name} runs${canary ? `, and ${canary.name} on ${canary.standing.canary.percent} % of the groups` : ""}${told.pinned ? "; it is pinned" : ""}.`,
  };
}

/** @param {any} standing */
function words(standing) {
  if (standing?.canary) return `canary, ${standing.canary.percent} %`;
  // The reason may name a node, and quote an agent.
  if (standing?.withdrawn)
    return h("span", { class: "reason" }, `withdrawn: ${standing.withdrawn.why.replace(/\b[0-9a-f]{64}\b/g, short)}`);
  return standing === "current" ? "runs" : "replaced";
}

/** What can be done with a bundle. @param {any} b @param {boolean} isPinned */
function order(b, isPinned) {
  if (b.standing !== "current") {
    return {
      label: "Roll back to it",
      title: `Go back to ${b.name}?`,
      effect:
        "New episodes run it at once, and what was deployed after it is withdrawn. Running episodes finish with the agent that they started with.",
      button: "Roll back",
      change: { rollback: { to: b.bundle } },
      done: `${b.name} runs the new episodes.`,
    };
  }
  if (isPinned) {
    return {
      label: "Release",
      title: `Release ${b.name}?`,
      effect: "This agent keeps running, but a new deployment or repeated failures can replace it.",
      button: "Release it",
      change: "unpin",
      done: `${b.name} is no longer pinned.`,
    };
  }
  return {
    label: "Pin",
    title: `Pin ${b.name}?`,
    effect: "All new episodes run it until it is released, regardless of failures and new deployments.",
    button: "Pin it",
    change: { pin: { bundle: b.bundle } },
    done: `${b.name} is pinned.`,
  };
}

/** @param {import("../parts.js").View} view @param {string} model @param {any} told */
function list(view, model, told) {
  const actions = (/** @type {any} */ b) => {
    if (!view.session.may_act) return "this link is read-only";
    const { label, change, ...words } = order(b, told.pinned);
    const onclick = () => confirm({ ...words, path: "agents", body: { model, change } });
    // By its key, a button that is being pressed goes away instead of becoming another one.
    return h("button", { type: "button", key: label, class: "small", onclick }, label);
  };
  return table(view, {
    name: "bundles",
    rows: told.bundles,
    key: (b) => b.bundle,
    words: (b) => `${b.name} ${b.bundle}`,
    columns: [
      {
        title: "Agent",
        cell: (b) => [
          h("strong", null, b.name),
          h("span", { class: "soft" }, ` ${short(b.bundle)}, ${bytes(b.len_bytes)}`),
        ],
      },
      { title: "State", cell: (b) => words(b.standing) },
      { title: "Ended", cell: (b) => b.ended, right: true },
      { title: "Failed", cell: (b) => [b.failed > 0 && sign("look"), ` ${b.failed}`], right: true },
      { title: "Mean reward", cell: (b) => figure(b.reward), right: true },
      { title: "Deployed", cell: (b) => `${clock(b.at)} by ${short(b.by)}` },
      { title: "Change", cell: actions },
    ],
  });
}

/** @param {any} b */
function failure(b) {
  return section(
    `Newest failure of ${b.name}`,
    h("p", { class: "soft" }, `On client ${short(b.newest_failure.node)}`),
    h("pre", { tabindex: "0" }, b.newest_failure.cause ?? "This read-only link does not show error messages."),
  );
}

/** @param {any} own */
function mine(own) {
  const aborted = Object.entries(own.aborted ?? {}).map(([cause, number]) => `${number} ${cause.replaceAll("_", " ")}`);
  return [
    facts([
      ["Slots", `${own.running} of ${own.slots} busy`],
      ["Ended", count(own.ended, "episode")],
      ["Aborted", aborted.join(", ") || "none"],
      ["Waits for", own.wait ?? "nothing"],
    ]),
    own.last_failure && [
      h("h3", { key: "failed" }, "Newest failure"),
      h("pre", { key: "failure", tabindex: "0" }, own.last_failure),
    ],
  ];
}
