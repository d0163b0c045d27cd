// A job's rewards: its curves, other jobs laid over them, and its scores on held-out tasks.

import { chart } from "../chart.js";
import { h } from "../dom.js";
import { evaluatedWhen, mean, progress, unusualEnds } from "../facts.js";
import { clock } from "../format.js";
import { empty } from "../parts.js";
import { ancestry, bestEvaluation, jobLabel, jobLink, knownJobs, runSteps } from "../runs.js";

/** Steps on each side of one whose mean makes its point of the curve. */
const AROUND = 4;
/** Fewer steps are not averaged. */
const NEAR_MIN = 3;
/** A chart of several jobs averages one more step on each side for so many steps that it has. */
const STEPS_PER_NEIGHBOUR = 20;

/**
 * The part of a chart that one job's steps make. `steps` also has those of its ancestors.
 * @typedef {{ job: any, steps: any[] }} Segment
 * @typedef {(metrics: any) => number | null | undefined} Measure
 */

/** The chosen jobs, and their ancestors as far as they lead to them. @param {import("../parts.js").View} view @param {any[]} chosen @returns {Segment[]} */
function segments(view, chosen) {
  const jobs = knownJobs(view);
  /** @type {Map<any, number>} */
  const ends = new Map();
  for (const { job, end } of chosen.flatMap((job) => ancestry(jobs, job))) ends.set(job, Math.max(end, ends.get(job) ?? 0));
  return [...ends].map(([job, end]) => ({ job, steps: runSteps(view, job).filter(({ step }) => step <= end) }));
}

/**
 * The mean around each of the job's own steps, with its interval.
 * @param {Segment} segment @param {Measure} measure @param {number} len @param {number} around steps on each side
 */
function curve({ job, steps }, measure, len, around) {
  /** @type {(number | null)[]} */
  const values = Array(len).fill(null);
  for (const step of steps) values[step.step - 1] = measure(step.metrics ?? {}) ?? null;
  const points = values.map((value, i) => {
    if (value === null || i < job.first_step) return null;
    const near = values.slice(Math.max(0, i - around), i + around + 1).filter((v) => v !== null);
    return near.length < NEAR_MIN ? { mean: value, half: 0 } : mean(near);
  });
  const edge = (/** @type {number} */ side) => points.map((point) => point && point.mean + side * point.half);
  return { values: edge(0), exact: values, low: edge(-1), high: edge(1) };
}

/**
 * A curve for each job. That of a fork begins on its parent's.
 * @param {Segment[]} all @param {Measure} measure @param {number} len @param {number} around
 */
function curvesByJob(all, measure, len, around) {
  const jobs = all.map((segment) => segment.job);
  const curves = all.map((segment) => {
    const { values, exact } = curve(segment, measure, len, around);
    return { label: jobLabel(segment.job, jobs), values, exact };
  });
  jobs.forEach(({ resumes, first_step: first }, i) => {
    const parent = curves[jobs.findIndex((job) => job.submissions.includes(resumes?.job))];
    if (parent && first > 0 && first <= len) curves[i].values[first - 1] = parent.values[first - 1];
  });
  return curves;
}

/** One job has its task sets in one chart, and several jobs get a chart for each set. @param {import("../parts.js").View} view @param {any[]} chosen */
export function rewards(view, chosen) {
  const all = segments(view, chosen);
  const len = Math.max(...all.map(({ steps }) => steps.at(-1)?.step ?? 0));
  const x = Array.from({ length: len }, (_, i) => i + 1);
  const own = runSteps(view, chosen[0]);
  const sets = [...new Set(own.flatMap((step) => Object.keys(step.metrics?.reward ?? {})))].sort();
  if (!sets.length) {
    if (!own.some((step) => step.metrics?.trained_tokens)) return empty("No episode that trained had a reward.");
    const curves = curvesByJob(all, (metrics) => (metrics.trained_tokens ? metrics.loss : null), len, 0);
    return titled({ name: "Loss on transcripts", x, curves, height: 280, min: 0 });
  }
  /** @type {(set: string) => Measure} */
  const reward = (set) => (metrics) => metrics.reward?.[set];
  const means = all.flatMap(({ steps }) => steps.flatMap((step) => Object.values(step.metrics?.reward ?? {})));
  const scale = means.every((mean) => mean >= 0 && mean <= 1) ? { min: 0, max: 1 } : {};
  const frame = { name: "Reward in training", x, height: 280, ...scale };
  const isAlone = all.length === 1;
  // In a short run, a wide mean would hide where its forks part.
  const around = isAlone ? AROUND : Math.min(AROUND, Math.floor(len / STEPS_PER_NEIGHBOUR));
  const averaged = Math.min(len, 2 * around + 1);
  const points =
    averaged < NEAR_MIN
      ? "Each point is the mean reward of one step."
      : `Each point is the mean of up to ${averaged} steps${isAlone ? ", with its 95 % interval" : ""}.`;
  return [
    isAlone
      ? chart({ ...frame, curves: sets.map((set) => ({ label: set, ...curve(all[0], reward(set), len, around) })) })
      : sets.map((set) => titled({ ...frame, name: `${frame.name}: ${set}`, curves: curvesByJob(all, reward(set), len, around) })),
    h("p", { class: "soft", key: "legend" }, `${points} Point at a step for its own reward. Drag to zoom, double-click to see all.`),
  ];
}

/** @param {import("../chart.js").Drawing} drawing */
function titled(drawing) {
  return h("figure", { key: drawing.name }, h("figcaption", null, h("strong", null, drawing.name)), chart(drawing));
}

/** A job's own scores, and those that later evaluations gave its versions. @param {any} job @param {any[]} later */
export function scores(job, later) {
  const own = job.evaluations;
  return [
    own.length
      ? scoresTable(job.group_size ? "Reward on held-out tasks" : "Held-out transcripts", own, (evaluation) => [
          evaluatedWhen(evaluation.step),
          own.length > 1 && evaluation === bestEvaluation(job) && " (best)",
        ])
      : h("p", { class: "soft", key: "none" }, "Held-out tasks: not measured. To measure them, add [evaluate] to the job file."),
    later.length > 0 &&
      scoresTable(
        "Later evaluations",
        later.map((other) => ({ scores: other.evaluations[0]?.scores ?? {}, other })),
        ({ other }) => [
          evaluatedWhen(other.origin.step),
          h("div", null, jobLink(other), `, ${clock(other.submitted)}`),
          other.end !== "finished" && h("div", { class: "wraps" }, progress(other, null)),
        ],
      ),
  ];
}

/** @param {string} caption @param {any[]} evaluations @param {(evaluation: any) => import("../dom.js").Child} when */
function scoresTable(caption, evaluations, when) {
  const sets = [...new Set(evaluations.flatMap((evaluation) => Object.keys(evaluation.scores)))].sort();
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
  const row = (/** @type {any} */ e, /** @type {number} */ key) =>
    h(
      "tr",
      { key },
      h("th", { scope: "row" }, when(e)),
      sets.map((set) => h("td", { key: set, class: "right", "data-label": set }, cell(e.scores[set]), ends(e.scores[set]))),
    );
  return h(
    "table",
    { key: caption, class: "narrow" },
    h("caption", null, caption),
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
