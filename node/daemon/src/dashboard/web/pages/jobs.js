// Which jobs are there, and how far is each?

import { h } from "../dom.js";
import { mean, progress } from "../facts.js";
import { UNKNOWN, bytes, clock, count, nodeLabel } from "../format.js";
import { bar, empty, headline, sign } from "../parts.js";
import { ALL_JOBS, bestEvaluation, isEvaluation, jobLink, knownJobs, laterEvaluations } from "../runs.js";
import { table } from "../table.js";

export const jobs = { title: "Jobs", paths: () => [ALL_JOBS, "status"], view };

/** The newest evaluations that a job's row lists. Its page has all. */
const EVALUATIONS_MAX = 3;

/**
 * The mean over the task sets of a job's best evaluation. A lower loss is better, so it sorts by its negation.
 * @param {any} job @returns {{ text: string, merit: number }}
 */
function bestScore(job) {
  const best = isEvaluation(job) ? job.evaluations[0] : bestEvaluation(job);
  /** @type {any[]} */
  const scores = Object.values(best?.scores ?? {});
  const losses = scores.flatMap((score) => score.loss ?? []);
  if (losses.length) return { text: `loss ${mean(losses).mean.toFixed(3)}`, merit: -mean(losses).mean };
  const rewards = scores.flatMap((score) => (score.samples ? score.mean : score.greedy_samples ? score.greedy_mean : null) ?? []);
  if (!rewards.length) return { text: UNKNOWN, merit: -Infinity };
  const divergences = scores.flatMap((score) => score.teacher_kl ?? []);
  const teacher = divergences.length ? `, KL ${mean(divergences).mean.toFixed(3)}` : "";
  return { text: mean(rewards).mean.toFixed(3) + teacher, merit: mean(rewards).mean };
}

/** @param {import("../parts.js").View} view @param {string | null | undefined} node */
function byNode(view, node) {
  return node && h("div", { class: "soft" }, `by ${nodeLabel(node, view.told("status")?.names[node])}`);
}

/** @param {any[]} evaluations */
function evaluationLines(evaluations) {
  const line = (/** @type {any} */ job) => {
    const result = job.evaluations.length ? bestScore(job).text : progress(job, null);
    return h("div", { class: "soft", key: job.job }, jobLink(job), ` of step ${job.origin.step}: ${result}`);
  };
  const older = evaluations.length - EVALUATIONS_MAX;
  return [evaluations.slice(-EVALUATIONS_MAX).map(line), older > 0 && h("div", { class: "soft" }, `and ${count(older, "older evaluation")}`)];
}

/** @param {import("../parts.js").View} view */
function view(view) {
  const listed = (view.told(ALL_JOBS)?.jobs ?? []).filter((/** @type {any} */ j) => j.job);
  if (!listed.length) {
    return [
      headline({ tone: "calm", text: "No job was submitted yet." }),
      empty("A job specifies which model is trained on which tasks.", "`starling job submit job.toml` submits one."),
    ];
  }
  // A model trains its open jobs in the order of their submission.
  const queue = listed.filter((/** @type {any} */ j) => !j.end);
  queue.sort((/** @type {any} */ a, /** @type {any} */ b) => (b.resumed ?? 0) - (a.resumed ?? 0));
  const running = new Map(queue.map((/** @type {any} */ j) => [j.model, j.job]));
  const state = (/** @type {any} */ j) => j.end ?? (running.get(j.model) === j.job ? "running" : "waiting");
  const waiting = queue.length - running.size;
  const later = laterEvaluations(knownJobs(view));
  const below = new Set([...later.values()].flat());
  /** @type {any[]} */
  const rows = listed.filter((/** @type {any} */ j) => !below.has(j)).reverse();
  rows.sort((a, b) => (b.submitted ?? 0) - (a.submitted ?? 0));
  return [
    headline({
      tone: running.size ? "good" : "calm",
      text: running.size
        ? `${count(running.size, "job")} running${waiting ? `, ${waiting} waiting` : ""}.`
        : rows.length === 1
          ? "The only job so far is over."
          : `All ${rows.length} jobs are over.`,
    }),
    table(view, {
      name: "jobs",
      rows,
      key: (j) => j.job,
      words: (j) => [j.name, j.model, j.job, state(j), j.submitted_by, j.stopped_by, j.dropped ? "dropped" : ""].join(" "),
      columns: [
        { title: "Job", cell: (j) => [jobLink(j), evaluationLines(later.get(j.job) ?? [])], by: (j) => j.name ?? "" },
        { title: "Model", cell: (j) => [j.model, j.dropped && h("div", { class: "soft" }, "dropped")], by: (j) => j.model },
        {
          title: "State",
          cell: (j) => (state(j) === "running" ? [sign("good"), " running"] : [state(j), byNode(view, j.stopped_by)]),
          by: state,
        },
        {
          title: "Steps",
          cell: (j) =>
            typeof j.of !== "number"
              ? "not reported"
              : isEvaluation(j)
                ? "only evaluates"
                : [bar(j.steps, j.of, `${j.steps} of ${j.of}`), ` ${j.steps} of ${j.of}`],
          by: (j) => (j.steps ?? 0) / (j.of || 1),
        },
        {
          title: "Best score",
          cell: (j) => [bestScore(j).text, bestEvaluation(j) && !isEvaluation(j) && h("div", { class: "soft" }, `at step ${j.best_step}`)],
          by: (j) => bestScore(j).merit,
          right: true,
        },
        {
          title: "Size",
          // A node that is not invited learns nothing of what a job keeps.
          cell: (j) => (!j.dropped && (j.size_bytes || j.kept?.length) ? bytes(j.size_bytes) : "–"),
          by: (j) => j.size_bytes ?? 0,
          right: true,
        },
        {
          title: "Submitted",
          cell: (j) => (j.submitted ? [clock(j.submitted), byNode(view, j.submitted_by)] : "not reported"),
          by: (j) => j.submitted ?? 0,
        },
      ],
    }),
  ];
}
