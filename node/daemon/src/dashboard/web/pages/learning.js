// A job's rewards: its curves, another job laid over them, and its scores on held-out tasks.

import { chart } from "../chart.js";
import { h } from "../dom.js";
import { mean, unusualEnds } from "../facts.js";
import { short } from "../format.js";
import { steps } from "../history.js";
import { empty } from "../parts.js";
import { spec } from "./settings.js";

/** Steps on each side of one whose mean makes its point of the curve. */
const AROUND = 4;
/** Fewer steps are not averaged. */
const NEAR_MIN = 3;

/** The mean reward of a set around each step, with its interval. @param {any[]} steps @param {string} set @param {number} len */
function curve(steps, set, len) {
  const values = Array.from({ length: len }, (_, i) => steps[i]?.metrics?.reward?.[set] ?? null);
  const around = values.map((value, i) => {
    const near = values.slice(Math.max(0, i - AROUND), i + AROUND + 1).filter((v) => v !== null);
    return value === null || near.length < NEAR_MIN ? null : mean(near);
  });
  const edge = (/** @type {number} */ side) => around.map((m) => (m ? m.mean + side * m.half : null));
  return { values: around.map((m, i) => (m ? m.mean : values[i])), low: edge(-1), high: edge(1) };
}

/** @param {any[]} own @param {string[]} sets @param {{ job: any, steps: any[] } | null} other */
export function rewards(own, sets, other) {
  const len = Math.max(own.length, other?.steps.length ?? 0);
  const x = Array.from({ length: len }, (_, i) => i + 1);
  const has = (/** @type {any[]} */ steps, /** @type {string} */ set) =>
    steps.some((step) => typeof step.metrics?.reward?.[set] === "number");
  const curves = [
    ...sets.filter((set) => has(own, set)).map((set) => ({ label: set, ...curve(own, set, len) })),
    ...(other
      ? sets
          .filter((set) => has(other.steps, set))
          .map((set) => ({
            label: `${set} of ${other.job.name}`,
            dashed: true,
            values: curve(other.steps, set, len).values,
          }))
      : []),
  ];
  if (!curves.length) {
    const values = own.map((step) => (step.metrics?.trained_tokens ? step.metrics.loss : null));
    if (values.every((loss) => loss === null)) return empty("No episode that trained had a reward.");
    const loss = { label: "Loss on transcripts", values };
    return chart({ name: loss.label, x: x.slice(0, own.length), curves: [loss], height: 280, min: 0 });
  }
  const points =
    own.length < NEAR_MIN
      ? "Each point is the mean reward of one step."
      : `Each point is the mean of up to ${Math.min(own.length, 2 * AROUND + 1)} steps, with its 95 % interval.`;
  return [
    chart({ name: "Reward in training", x, curves, height: 280, min: 0, max: 1 }),
    h("p", { class: "soft", key: "legend" }, `${points} Drag to zoom, double-click to see all.`),
  ];
}

/** The job that is laid over this one. @param {import("../parts.js").View} view @param {any} job */
export function other(view, job) {
  const other = (view.told("jobs")?.jobs ?? []).find((/** @type {any} */ j) => j.job === view.state.other);
  if (!other || other.job === job.job) return null;
  const history = steps(other.model, other.steps, 0, view.redraw);
  return { job: other, steps: history.filter((step) => step.job === other.job) };
}

/** Chooses another job to lay over this one, and says in what their files differ. @param {import("../parts.js").View} view @param {any} job */
export function compare(view, job) {
  const others = (view.told("jobs")?.jobs ?? []).filter((/** @type {any} */ j) => j.job !== job.job && j.steps > 0);
  if (!others.length) return false;
  const choose = (/** @type {any} */ event) => {
    const chosen = event.target.value;
    Object.assign(view.state, { other: chosen, differences: undefined });
    view.redraw();
    if (!chosen) return;
    Promise.all([spec(job), spec(others.find((/** @type {any} */ j) => j.job === chosen))])
      .then(([a, b]) => (view.state.differences = differences(a, b)))
      .catch((error) => (view.state.differences = [["their files", error.message, ""]]))
      .finally(view.redraw);
  };
  /** @type {[string, string, string][] | undefined} */
  const found = view.state.differences;
  return [
    h(
      "label",
      { class: "filter", key: "compare" },
      h("span", null, "Compare with"),
      h(
        "select",
        { onchange: choose },
        h("option", { value: "" }, "no other job"),
        others.map((/** @type {any} */ j) => h("option", { value: j.job, key: j.job }, `${j.name} (${short(j.job)})`)),
      ),
    ),
    found &&
      h(
        "table",
        { key: "differences", class: "narrow" },
        h("caption", null, found.length ? "Differences between the job files" : "The job files are the same."),
        found.length > 0 &&
          h(
            "thead",
            null,
            h(
              "tr",
              null,
              ["Key", "This job", "The other"].map((title) => h("th", { scope: "col", key: title }, title)),
            ),
          ),
        h(
          "tbody",
          null,
          found.map(([key, a, b]) =>
            h("tr", { key }, h("th", { scope: "row" }, key), h("td", null, a), h("td", null, b)),
          ),
        ),
      ),
  ];
}

/** Values that two specifications do not share, by their path. @param {any} a @param {any} b @param {string} [at] @returns {[string, string, string][]} */
function differences(a, b, at = "") {
  const isObject = (/** @type {any} */ v) => typeof v === "object" && v !== null;
  if (isObject(a) && isObject(b)) {
    const keys = [...new Set([...Object.keys(a), ...Object.keys(b)])];
    return keys.flatMap((key) => differences(a[key], b[key], at ? `${at}.${key}` : key));
  }
  const text = (/** @type {any} */ v) => (v === undefined ? "–" : JSON.stringify(v).slice(0, 200));
  return text(a) === text(b) ? [] : [[at, text(a), text(b)]];
}

/** @param {any} job @param {string[]} sets */
export function scores(job, sets) {
  const evaluations = job.evaluations ?? [];
  if (!evaluations.length)
    return h(
      "p",
      { class: "soft", key: "none" },
      "Held-out tasks: not measured. To measure them, add [evaluate] to the job file.",
    );
  const phase = (/** @type {any} */ p) => (typeof p === "string" ? `at the ${p}` : `after step ${p.step}`);
  const cell = (/** @type {any} */ score) =>
    [
      score?.samples && `${score.mean.toFixed(3)} ± ${score.ci95.toFixed(3)}`,
      score?.greedy_samples && !score.samples && `greedy ${score.greedy_mean.toFixed(3)}`,
      typeof score?.loss === "number" && `loss ${score.loss.toFixed(3)}`,
      typeof score?.teacher_kl === "number" && `KL from the teacher ${score.teacher_kl.toFixed(3)}`,
    ]
      .filter(Boolean)
      .join(", ") || "not measured";
  const ends = (/** @type {any} */ score) => h("div", { class: "soft wraps" }, unusualEnds(score?.episode_stats));
  const best = evaluations.length > 1 && evaluations.find((/** @type {any} */ e) => e.version === job.best);
  const row = (/** @type {any} */ e) =>
    h(
      "tr",
      { key: JSON.stringify(e.phase) },
      h("th", { scope: "row" }, phase(e.phase) + (e === best ? " (best)" : "")),
      sets.map((set) => h("td", { key: set, class: "right", "data-label": set }, cell(e.scores[set]), ends(e.scores[set]))),
    );
  return h(
    "table",
    { key: "scores", class: "narrow" },
    h("caption", null, job.group_size ? "Reward on held-out tasks" : "Held-out transcripts"),
    h(
      "thead",
      null,
      h(
        "tr",
        null,
        h("th", { scope: "col" }, "When"),
        sets.map((set) => h("th", { key: set, scope: "col", class: "right" }, set)),
      ),
    ),
    h("tbody", null, evaluations.map(row)),
  );
}
