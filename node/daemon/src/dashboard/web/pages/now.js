// Is anything wrong, and must I do something?

import { h } from "../dom.js";
import { progress, sentence } from "../facts.js";
import { bytes, count } from "../format.js";
import { bar, empty, facts, headline, prose, section, waiting } from "../parts.js";

export const now = { title: "Now", paths: () => ["now"], view };

/** @param {import("../parts.js").View} view */
function view(view) {
  const told = view.told("now");
  if (!told) return empty(`The node does not report its status: ${view.error("now") ?? "no response"}.`);
  const { status, running } = told;
  /** @type {import("../facts.js").Wait[]} */
  const waits = told.waits;
  const look = waits.filter((wait) => wait.title);
  const calm = waits.filter((wait) => !wait.title);
  const said = new Set(waits.flatMap((wait) => wait.details));
  const doing = (status.doing ?? []).filter((/** @type {string} */ text) => !said.has(text));
  const list = (/** @type {typeof waits} */ some) =>
    h(
      "ul",
      { class: "waits", key: "waits" },
      some.map((wait) => waiting(wait, view.now)),
    );
  const does = (/** @type {string} */ text) => h("li", { key: text }, prose(sentence(text)));
  return [
    headline(told.verdict),
    look.length > 0 && section("What needs a look", list(look)),
    section("Jobs", running.length ? running.map(line) : none()),
    status.advice.length > 0 && section("Advice", status.advice.map(advise)),
    doing.length + calm.length > 0 &&
      section(
        "What this node does",
        doing.length > 0 && h("ul", { class: "plain", key: "doing" }, doing.map(does)),
        calm.length > 0 && list(calm),
      ),
    section("This node", facts(node(status))),
  ];
}

/** @param {string} advice */
function advise(advice) {
  return h("p", { key: advice }, prose(sentence(advice)));
}

function none() {
  return empty("No job runs.", "`starling job submit job.toml` starts one; docs/reference/job-file.md has the file's keys.");
}

/** @param {any} job */
function line(job) {
  const name = job.name ?? "A job";
  return h(
    "div",
    { class: "card", key: job.job },
    h("h3", null, h("a", { href: `#/job/${encodeURIComponent(job.model)}/${job.job}` }, name)),
    h("p", null, sentence(progress(job, job.left_ms)), h("span", { class: "soft" }, ` It ${job.of === 0 ? "evaluates" : "trains"} ${job.model}.`)),
    job.of > 0 && bar(job.steps, job.of, `${name}: ${job.steps} of ${count(job.of, "step")}`),
  );
}

/** @param {any} status @returns {[string, import("../dom.js").Child][]} */
function node(status) {
  const { store, agents } = status;
  const room = store.headroom_bytes === null ? "no limit is known" : `${bytes(store.headroom_bytes)} left`;
  return [
    ["Disk", `${bytes(store.size_bytes)} used, ${room}`],
    [
      "Mesh",
      h(
        "a",
        { href: "#/mesh" },
        `${count(status.members.length, "node")}, ${status.connected.length} connected to this one`,
      ),
    ],
    ["Device", status.device?.name ?? "not measured"],
    ["Agents", agents ? `${agents.running} of ${agents.slots} slots busy, ${agents.ended} episodes ended` : false],
    ["Starling release", status.version],
  ];
}
