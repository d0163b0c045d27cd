// Committed steps. Each is fetched once, unless its model goes on in another branch.

import { empty } from "./parts.js";
import { get } from "./session.js";

/**
 * The steps of a job, or without `job` those of all jobs of the model. `version` is the newest policy version among them.
 * @typedef {{ model: string, job?: string, version: number | null }} Source
 * @typedef {{ steps: any[], asked: number | null, busy: boolean, failed?: string }} Known
 */

/** @type {Map<string, Known>} */
const histories = new Map();

/** The address of the steps from the policy version `from` on. @param {Omit<Source, "version">} source @param {number} from */
export function stepsPath({ model, job }, from) {
  return `data/steps/${encodeURI(model)}?from=${from}${job ? `&job=${job}` : ""}`;
}

/** Stands where `source` has too few steps to show. @param {Source} source */
export function lacking(source) {
  const known = histories.get(stepsPath(source, 0));
  if (known?.failed) return empty("The steps cannot be read:", known.failed);
  return empty(known?.busy ? "Reading the steps …" : "No responding node has a record of the steps.");
}

/**
 * The steps of `source`, as far as they are here. Fetches further ones if its version has changed, and calls `changed` when
 * they came.
 * @param {Source} source @param {() => void} changed @returns {any[]}
 */
export function steps(source, changed) {
  const known = histories.get(stepsPath(source, 0)) ?? { steps: [], asked: null, busy: false };
  histories.set(stepsPath(source, 0), known);
  // The watched data changes in place, so the request gets a copy.
  if (source.version && source.version !== known.asked && !known.busy) void load({ ...source }, known, changed);
  return known.steps;
}

/** @param {Source} source @param {Known} known @param {() => void} changed */
async function load(source, known, changed) {
  known.busy = true;
  try {
    // If the last step that was read is no longer the job's, the node lists all steps, which replace those with their numbers.
    const { steps } = await get(stepsPath(source, known.steps.at(-1)?.version ?? 0));
    const number = source.job ? "step" : "version";
    known.steps = steps.length ? [...known.steps.filter((step) => step[number] < steps[0][number]), ...steps] : [];
    known.failed = undefined;
  } catch (error) {
    known.failed = error instanceof Error ? error.message : String(error);
  } finally {
    // After a failure the next change asks again.
    known.asked = source.version;
    known.busy = false;
  }
  changed();
}
