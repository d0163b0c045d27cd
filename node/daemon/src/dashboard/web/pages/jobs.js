// Which jobs are there, and how far is each?

import { h } from "../dom.js";
import { mean } from "../facts.js";
import { UNKNOWN, clock, count, short } from "../format.js";
import { bar, empty, headline, sign } from "../parts.js";
import { ALL_JOBS, jobLink } from "../runs.js";
import { table } from "../table.js";

export const jobs = { title: "Jobs", paths: () => [ALL_JOBS], view };

/**
 * The mean over the task sets of a job's best evaluation. A lower loss is better, so it sorts by its negation.
 * @param {any} job @returns {{ text: string, merit: number }}
 */
function bestScore(job) {
  const best = job.evaluations?.find((/** @type {any} */ evaluation) => evaluation.version === job.best);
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

/** @param {string | null | undefined} node */
function byNode(node) {
  return node && h("div", { class: "soft" }, `by ${short(node)}`);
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
  queue.sort((/** @type {any} */ a, /** @type {any} */ b) => (b.submitted ?? 0) - (a.submitted ?? 0));
  const running = new Map(queue.map((/** @type {any} */ j) => [j.model, j.job]));
  const state = (/** @type {any} */ j) => j.end ?? (running.get(j.model) === j.job ? "running" : "waiting");
  const waiting = queue.length - running.size;
  return [
    headline({
      tone: running.size ? "good" : "calm",
      text: running.size
        ? `${count(running.size, "job")} running${waiting ? `, ${waiting} waiting` : ""}.`
        : listed.length === 1
          ? "The only job so far is over."
          : `All ${listed.length} jobs are over.`,
    }),
    table(view, {
      name: "jobs",
      rows: [...listed].reverse(),
      key: (j) => j.job,
      words: (j) => [j.name, j.model, j.job, state(j), j.submitted_by, j.stopped_by, j.dropped ? "dropped" : ""].join(" "),
      columns: [
        { title: "Job", cell: jobLink, by: (j) => j.name ?? "" },
        { title: "Model", cell: (j) => [j.model, j.dropped && h("div", { class: "soft" }, "dropped")], by: (j) => j.model },
        {
          title: "State",
          cell: (j) => (state(j) === "running" ? [sign("good"), " running"] : [state(j), byNode(j.stopped_by)]),
          by: state,
        },
        {
          title: "Steps",
          cell: (j) =>
            typeof j.of !== "number"
              ? "not reported"
              : [bar(j.steps, j.of, `${j.steps} of ${j.of}`), ` ${j.steps} of ${j.of}`],
          by: (j) => (j.steps ?? 0) / (j.of || 1),
        },
        { title: "Best score", cell: (j) => bestScore(j).text, by: (j) => bestScore(j).merit, right: true },
        {
          title: "Submitted",
          cell: (j) => (j.submitted ? [clock(j.submitted), byNode(j.submitted_by)] : "not reported"),
          by: (j) => j.submitted ?? 0,
        },
      ],
    }),
  ];
}
