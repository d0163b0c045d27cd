// Jobs and how they are related. A job keeps its id and its numbers when it is resumed, and a fork continues its parent's numbers.

import { h } from "./dom.js";
import { short } from "./format.js";
import { steps } from "./history.js";

/** The list that also has the jobs of dropped models. */
export const ALL_JOBS = "jobs?dropped=true";

/** The jobs whose progress is known, by id. @param {import("./parts.js").View} view @returns {Map<string, any>} */
export function knownJobs(view) {
  /** @type {any[]} */
  const listed = view.told(ALL_JOBS)?.jobs ?? [];
  return new Map(listed.filter((job) => job.member !== false).map((job) => [job.job, job]));
}

/** The job that has `id` among its submissions. @param {Map<string, any>} jobs @param {string | undefined} id */
export function jobWith(jobs, id) {
  return id && (jobs.get(id) ?? [...jobs.values()].find((job) => job.submissions.includes(id)));
}

/** Whether it only scores a version of another job. @param {any} job */
export function isEvaluation(job) {
  return job.of === 0;
}

/** @param {any} job */
export function hasSteps(job) {
  return job.steps > job.first_step;
}

/** The evaluations that were submitted on their own, by the id of the job that they score. @param {Map<string, any>} jobs */
export function laterEvaluations(jobs) {
  /** @type {Map<string, any[]>} */
  const found = new Map();
  const all = [...jobs.values()].filter((job) => isEvaluation(job) && jobs.has(job.origin?.job));
  for (const job of all.sort((a, b) => a.submitted - b.submitted)) {
    if (!found.has(job.origin.job)) found.set(job.origin.job, []);
    found.get(job.origin.job)?.push(job);
  }
  return found;
}

/** The evaluation with the job's best score. @param {any} job */
export function bestEvaluation(job) {
  return job.evaluations?.findLast((/** @type {any} */ evaluation) => evaluation.step === job.best_step);
}

/** @param {any} job */
export function jobLink(job) {
  return h("a", { href: `#/job/${encodeURIComponent(job.model)}/${job.job}` }, job.name ?? short(job.job));
}

/** A job's name, with as much as tells it from the others. @param {any} job @param {any[]} jobs @returns {string} */
export function jobLabel(job, jobs) {
  const namesakes = jobs.filter((other) => other.job !== job.job && other.name === job.name);
  if (!namesakes.length) return job.name;
  return `${job.name} (${namesakes.some((other) => other.model === job.model) ? short(job.job) : job.model})`;
}

/**
 * A job behind the known jobs from which it was forked, the oldest first. `end` is the last step of each that leads to it.
 * @param {Map<string, any>} jobs @param {any} job @returns {{ job: any, end: number }[]}
 */
export function ancestry(jobs, job) {
  const line = [{ job, end: Infinity }];
  while (line.length < jobs.size) {
    const [{ job: child, end }] = line;
    const parent = jobWith(jobs, child.resumes?.job);
    if (!parent) break;
    line.unshift({ job: parent, end: Math.min(child.first_step, end) });
  }
  return line;
}

/** @param {import("./parts.js").View} view @param {any} job @returns {any[]} */
export function ownSteps(view, job) {
  return hasSteps(job) ? steps(job, view.redraw) : [];
}

/** The steps of a job's ancestors that lead to it, and then its own. @param {import("./parts.js").View} view @param {any} job */
export function runSteps(view, job) {
  return ancestry(knownJobs(view), job).flatMap(({ job, end }) => ownSteps(view, job).filter(({ step }) => step <= end));
}
