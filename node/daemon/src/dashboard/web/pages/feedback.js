// What do applications get, and what has become of their ratings?

import { h } from "../dom.js";
import { clock, count, figure, short, span, version } from "../format.js";
import { facts, section, sign } from "../parts.js";
import { jobLink } from "../runs.js";
import { table } from "../table.js";

/** @type {Record<string, string>} */
const KINDS = { first: "First weights", gate: "Passed the gate", owner: "Promoted by an owner", rollback: "Rollback" };

/** @type {Record<string, string>} */
const VERDICTS = {
  start: "the job began with it",
  promoted: "it was promoted",
  failed: "it failed the gate",
  suspended: "it passed, but promotion is suspended",
  incomparable: "it passed, but the served version has no score on these tasks, so an owner must promote it",
};

/** @type {Record<string, string>} */
const CAUSES = {
  expired: "expired",
  forgotten: "their user was forgotten",
  job_ended: "their job ended",
  stale: "reached the leader too late",
  invalid: "damaged or too large",
};

const whole = (/** @type {number} */ number) => number.toLocaleString("en");

/** @param {import("../parts.js").View} view @param {(served: any) => boolean} isWanted */
export function feedback(view, isWanted) {
  const report = view.told("feedback");
  const served = report?.models.find(isWanted);
  if (!served) return false;
  const unreachable = report.unreachable.map(short).join(", ");
  return [
    section(`What do applications get from ${served.model}?`, gate(served), versions(view, served)),
    section(
      "What has become of the calls?",
      calls(view, report.applications, served.model),
      unreachable && h("p", { class: "soft", key: "unreachable" }, `Calls on ${unreachable} are missing, as they did not respond.`),
    ),
  ];
}

/** @param {any} served */
function gate({ model, job, gate, is_suspended }) {
  const needs = gate?.verdict === "failed" ? `, which needs ${figure(gate.needed)}` : "";
  const isFine = gate?.verdict === "start" || gate?.verdict === "promoted";
  return [
    !job && h("p", { key: "idle" }, "No job learns for it, so its calls are not recorded."),
    gate &&
      h("p", { key: "gate" }, sign(isFine ? "good" : "look"), ` Step ${gate.step} scored ${figure(gate.score)}: ${VERDICTS[gate.verdict]}${needs}.`),
    is_suspended &&
      h("p", { key: "suspended" }, sign("look"), " After a rollback, nothing is promoted until ", h("code", null, `starling model promote ${model}`), "."),
  ];
}

/** @param {import("../parts.js").View} view @param {any} served */
function versions(view, served) {
  const rated = (/** @type {any} */ row) => served.calls.versions[row.version] ?? { calls: 0, ratings: 0 };
  /** @type {import("../table.js").Column<any>[]} */
  const columns = [
    { title: "Version", cell: (row) => `v${version(row.version)}` },
    { title: "Since", cell: (row) => clock(row.at) },
    { title: "Why", cell: (row) => KINDS[row.kind] },
    { title: "Weights", cell: ({ source }) => (source ? [`step ${source.step} of `, jobLink(source)] : "–") },
    { title: "Held-out score", cell: (row) => figure(row.score?.mean), right: true },
    { title: "Calls", cell: (row) => whole(rated(row).calls), right: true },
    { title: "Ratings", cell: (row) => whole(rated(row).ratings), right: true },
    { title: "Mean rating", cell: (row) => figure(rated(row).reward_sum / rated(row).ratings), right: true },
  ];
  const rows = [...served.versions].reverse();
  return table(view, { name: "served", rows, key: (row) => String(row.version), words: (row) => KINDS[row.kind], columns });
}

/** @param {import("../parts.js").View} view @param {Record<string, any>} applications @param {string} model */
function calls(view, applications, model) {
  const callers = Object.entries(applications).filter(([, { models }]) => models[model]);
  if (!callers.length) return h("p", { key: "none" }, "No call has been recorded. Applications must use the base URL /learn/v1.");
  return callers.map(([name, { models, refused }]) => {
    const own = models[model];
    const late = refused.expired + refused.evicted + refused.sealed;
    const dropped = Object.entries(own.dropped).map(([cause, calls]) => `${whole(calls)} (${CAUSES[cause]})`);
    return h(
      "div",
      { key: name },
      h("h3", null, `Application ${name}`),
      facts([
        ["Recorded", count(own.calls, "call")],
        ["Rated", own.ratings ? `${whole(own.ratings)}, after ${span(own.rating_age_ms / own.ratings)} on average` : "0"],
        ["With the reward of unrated", own.defaulted > 0 && whole(own.defaulted)],
        ["Waiting for a rating", whole(own.waiting)],
        ["Waiting for a step", whole(own.rated + own.sealed) + (own.due_since ? `, the oldest for ${span(view.now - own.due_since)}` : "")],
        ["Trained", whole(own.trained)],
        ["Dropped", dropped.join(", ") || "0"],
        ["Ratings that came too late", late > 0 && whole(late)],
        ["Evicted before a rating", own.evicted > 0 && whole(own.evicted)],
        ["Not recorded for lack of room", own.not_recorded > 0 && whole(own.not_recorded)],
      ]),
    );
  });
}
