// A run is a job together with the jobs that it resumes. Its steps are numbered through all of them.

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
 * The known jobs of a job's run, the oldest first. `end` is the last step of each that belongs to the run.
 * @param {Map<string, any>} jobs @param {any} job @returns {{ job: any, end: number }[]}
 */
export function ancestry(jobs, job) {
  const line = [{ job, end: Infinity }];
  while (line.length < jobs.size && jobs.has(line[0].job.resumes?.job)) {
    const { resumes } = line[0].job;
    line.unshift({ job: jobs.get(resumes.job), end: Math.min(resumes.steps, line[0].end) });
  }
  return line;
}

/** The steps of one job, each with its `number` in the run. @param {import("./parts.js").View} view @param {any} job @returns {any[]} */
export function ownSteps(view, job) {
  const ofModel = [...knownJobs(view).values()].filter((other) => other.model === job.model);
  const committed = ofModel.reduce((sum, other) => sum + other.steps, 0);
  const own = steps(job.model, committed, 0, view.redraw).filter((step) => step.job === job.job);
  return own.map((step, i) => ({ ...step, number: (job.resumes?.steps ?? 0) + i + 1 }));
}

/** The steps of a job's ancestors that lead to it, and then its own. @param {import("./parts.js").View} view @param {any} job */
export function runSteps(view, job) {
  return ancestry(knownJobs(view), job).flatMap(({ job, end }) => ownSteps(view, job).filter((step) => step.number <= end));
}
