// Committed steps. They never change, so each is fetched once.

import { empty } from "./parts.js";
import { get } from "./session.js";

/** @typedef {{ steps: any[], from: number, asked: number, busy: boolean, failed?: string }} Known */

/** @type {Map<string, Known>} */
const models = new Map();

/** Stands where there are no steps of `model` although some were committed. @param {string} model */
export function lacking(model) {
  const why = models.get(model)?.failed;
  return why ? empty("The steps cannot be read:", why) : empty("Reading the steps …");
}

/**
 * The steps of `model` from version `from` on, as far as they are here. Fetches newer ones if `newest`, which changes
 * with each version, is not what it was, and calls `changed` when they came.
 * @param {string} model @param {number | null | undefined} newest @param {number} from @param {() => void} changed
 * @returns {any[]}
 */
export function steps(model, newest, from, changed) {
  let known = models.get(model);
  if (!known || from < known.from) {
    known = { steps: known?.steps ?? [], from, asked: -1, busy: false };
    models.set(model, known);
  }
  if (newest && newest !== known.asked && !known.busy) void load(model, known, newest, changed);
  return known.steps;
}

/** @param {string} model @param {Known} known @param {number} newest @param {() => void} changed */
async function load(model, known, newest, changed) {
  known.busy = true;
  const last = known.asked < 0 ? undefined : known.steps[known.steps.length - 1];
  const from = last ? last.version + 1 : known.from;
  try {
    const { steps } = await get(`data/steps/${encodeURI(model)}?from=${from}`);
    // After a quorum was lost for good, training may go on from before the last steps.
    const kept = steps.length ? known.steps.filter((step) => step.version < steps[0].version) : known.steps;
    known.steps = [...kept, ...steps];
    known.failed = undefined;
  } catch (error) {
    known.failed = error instanceof Error ? error.message : String(error);
  } finally {
    // After a failure the next change asks again.
    known.asked = newest;
    known.busy = false;
  }
  changed();
}
