// Who leads, since when, and why did it change?

import { h } from "../dom.js";
import { terms } from "../facts.js";
import { clock, count, short, span, version } from "../format.js";
import { lacking, steps } from "../history.js";
import { empty, facts, headline, section } from "../parts.js";
import { jobLink } from "../runs.js";
import { table } from "../table.js";
import { feedback } from "./feedback.js";

export const model = {
  title: "Models",
  paths: (/** @type {string[]} */ [name]) => (name ? ["status", `leader/${name}`, "models", "feedback"] : ["status", "models"]),
  view: (/** @type {import("../parts.js").View} */ view) => (view.args[0] ? one(view, view.args[0]) : all(view)),
};

/** A step with a link to its job. @param {any} status of a model @param {{ model: string, job: string, step: number }} at */
function stepOfJob(status, { model, job, step }) {
  const name = status?.jobs?.find((/** @type {any} */ other) => other.job === job)?.name;
  return [`step ${step} of `, jobLink({ model, job, name })];
}

/** The weights that a model serves, which only its servers know. @param {any} status */
function served(status) {
  if (status?.promoted) return status.promoted.source ? stepOfJob(status, status.promoted.source) : "its first weights";
  if (status?.served) return stepOfJob(status, status.served);
  return status?.version === 0 ? "its first weights" : "not known here";
}

/** @param {import("../parts.js").View} view */
function all(view) {
  const models = view.told("models")?.models ?? [];
  if (!models.length) {
    return [
      headline({ tone: "calm", text: "The mesh has no model yet." }),
      empty("The first job brings one.", "`starling job submit job.toml` starts it."),
    ];
  }
  const statuses = new Map(view.told("status")?.models.map((/** @type {any} */ m) => [m.model, m]));
  const without = models.filter((/** @type {any} */ m) => !m.leader);
  const text = without.length
    ? `${count(without.length, "model")} without a leader.`
    : `${count(models.length, "model")}, and each has a leader.`;
  return [
    headline({ tone: without.length ? "look" : "good", text }),
    table(view, {
      name: "models",
      rows: models,
      key: (m) => m.model,
      words: (m) => `${m.model} ${m.leader}`,
      columns: [
        {
          title: "Model",
          cell: (m) => h("a", { href: `#/model/${encodeURIComponent(m.model)}` }, m.model),
          by: (m) => m.model,
        },
        { title: "Serves", cell: (m) => served(statuses.get(m.model)) },
        {
          title: "Leader",
          cell: (m) => (m.leader ? h("code", null, short(m.leader)) : "none now"),
          by: (m) => m.leader ?? "",
        },
        { title: "Servers", cell: (m) => m.served_by.length, by: (m) => m.served_by.length, right: true },
        {
          title: "Running job",
          cell: (m) =>
            m.job
              ? h("a", { href: `#/job/${encodeURIComponent(m.model)}/${m.job}` }, `job ${short(m.job)}`)
              : "nothing",
        },
      ],
    }),
  ];
}

/** @param {import("../parts.js").View} view @param {string} name */
function one(view, name) {
  const known = (view.told("models")?.models ?? []).find((/** @type {any} */ m) => m.model === name);
  const here = view.told("status")?.models.find((/** @type {any} */ m) => m.model === name);
  const led = view.told(`leader/${name}`);
  if (!known)
    return [
      headline({ tone: "look", text: `No model of the mesh is called ${name}.` }),
      h("a", { href: "#/model" }, "All models"),
    ];
  const source = { model: name, version: known.version };
  const history = steps(source, view.redraw);
  // A restart from other weights has a record too, which is no step of a job.
  const past = terms(history.filter(({ step }) => step > 0));
  const leads = led?.leader ?? here?.leader;
  const since = past[0] && past[0].term === led?.term ? `, and committed its first step at ${clock(past[0].from)}` : "";
  const text = led ? `Node ${short(leads)} leads ${name}${since}.` : `${name} has no leader that responds.`;
  return [
    headline({ tone: led ? "good" : "look", text, why: led ? undefined : view.error(`leader/${name}`) }),
    feedback(view, (served) => served.model === name),
    section(
      "Leader and voters",
      facts([
        ["Serves", served(led ?? here)],
        ["Term", version(led?.term ?? here?.term)],
        [
          "Voters",
          (led?.voters ?? here?.voters ?? []).map((/** @type {string} */ id) => h("code", { key: id }, short(id), " ")),
        ],
        ["Served by", count(known.served_by.length, "node")],
        [
          "Recoveries from a lost majority",
          led?.line
            ? `${led.line.generation}${led.line.generation ? `: opened by ${short(led.line.opened_by)} after a quorum was lost` : ": no quorum was ever lost for good"}`
            : "unknown",
        ],
        ["Now", led?.activity?.doing || led?.wait || "nothing"],
      ]),
    ),
    section(
      "Leadership periods (Raft terms)",
      past.length
        ? table(view, {
            name: "terms",
            rows: past,
            key: (term) => String(term.term),
            words: (term) => `term ${version(term.term)}`,
            columns: [
              { title: "Term", cell: (term) => version(term.term) },
              { title: "First step", cell: (term) => [stepOfJob(led ?? here, { ...term.first, model: name }), `, ${clock(term.from)}`] },
              { title: "Last step", cell: (term) => clock(term.to) },
              { title: "Length", cell: (term) => span(term.to - term.from), right: true },
              { title: "Steps", cell: (term) => term.steps, right: true },
            ],
          })
        : known.version && !history.length
          ? lacking(source)
          : empty("None of its jobs has committed a step."),
      past.length > 1 &&
        h(
          "p",
          { class: "soft" },
          "Terms without a step are left out. A term ends when its leader is lost, paused or slower than another; the leaders' logs show which.",
        ),
    ),
  ];
}
