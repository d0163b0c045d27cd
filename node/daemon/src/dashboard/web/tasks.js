// The text of tasks, fetched for those that are drawn.

import { kept } from "./parts.js";
import { get } from "./session.js";

/** The most rows that the node returns at once. */
const ROWS_MAX = 100;
/** Fields that usually hold what a task asks for. */
const PROMPTS = ["question", "prompt", "problem", "instruction", "task", "input"];
const PREVIEW_CHARS = 80;

/**
 * Neither is set while the task is being fetched.
 * @typedef {{ fields?: { name: string, text: string }[], failed?: string }} Task
 */

/**
 * The task of a rollout, in the sets of its submission `job`. All that one drawing asks for are fetched together, and then the page is drawn again.
 * @param {import("./parts.js").View} view @param {{ job: string, model: string }} job
 * @param {{ task: { set: string, index: number }, purpose: unknown }} rollout
 * @returns {Task}
 */
export function taskOf(view, job, { task, purpose }) {
  const query = new URLSearchParams({ set: task.set, heldout: String(purpose !== "train") });
  const path = `data/tasks/${job.job}/${encodeURI(job.model)}?${query}`;
  /** @type {{ known: Map<number, Task>, wanted: number[] }} */
  const { known, wanted } = kept(view, path, () => ({ known: new Map(), wanted: [] }));
  const load = async () => {
    while (wanted.length) {
      const rows = wanted.slice(0, ROWS_MAX);
      try {
        const found = await get(`${path}&rows=${rows}`);
        for (const row of rows) known.set(row, { fields: found[row] ?? [] });
      } catch (error) {
        for (const row of rows) known.set(row, { failed: /** @type {Error} */ (error).message });
      }
      wanted.splice(0, rows.length);
    }
    view.redraw();
  };
  if (!known.has(task.index)) {
    known.set(task.index, {});
    if (wanted.push(task.index) === 1) queueMicrotask(load);
  }
  return known.get(task.index) ?? {};
}

/** The beginning of what a task asks for. @param {Task} task */
export function preview({ fields = [] }) {
  const text = (fields.find((field) => PROMPTS.includes(field.name)) ?? fields[0])?.text ?? "";
  const letters = [...text];
  return letters.length > PREVIEW_CHARS ? `${letters.slice(0, PREVIEW_CHARS).join("")}…` : text;
}
