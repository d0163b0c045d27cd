// The settings that a job runs with, including the defaults that its file did not name.

import { h } from "../dom.js";
import { sentence } from "../facts.js";
import { bytes } from "../format.js";
import { empty, facts, kept } from "../parts.js";
import { get } from "../session.js";

/** The settings that people look for first, by their path in the job's specification. */
const MAIN = [
  ["Model", "model"],
  ["Groups per step", "groups_per_step"],
  ["Group size", "group_size"],
  ["Learning rate", "trainer.learning_rate"],
  ["LoRA rank", "trainer.lora.rank"],
  ["Temperature", "sampling.temperature"],
  ["Maximum completion tokens", "sampling.max_tokens"],
];

/** A job's current specification, which is fetched anew after a resume. @param {import("../parts.js").View} view @param {any} job */
export function spec(view, job) {
  return kept(view, `spec ${job.job} ${job.resumed}`, () => {
    /** @type {{ value?: any, failed?: string }} */
    const read = {};
    get(`data/specs/${job.job}/${encodeURI(job.model)}`)
      .then((value) => Object.assign(read, { value }))
      .catch((error) => Object.assign(read, { failed: error.message }))
      .finally(view.redraw);
    return read;
  });
}

/** @param {import("../parts.js").View} view @param {any} job */
export function settings(view, job) {
  const read = spec(view, job);
  if (!read.value) return empty(read.failed ? sentence(read.failed) : "Reading them …");
  const all = new Map(flat(read.value, ""));
  return [
    facts(MAIN.map(([name, path]) => [name, all.get(path) ?? false])),
    h("details", { key: "all" }, h("summary", null, "All settings"), facts([...all])),
  ];
}

/** Each value that is set, by its path. @param {any} value @param {string} path @returns {[string, string][]} */
function flat(value, path) {
  if (value === null) return [];
  if (typeof value !== "object") return [[path, String(value)]];
  const isList = Array.isArray(value) && value.length > 0 && value.every((item) => typeof item !== "object");
  if (isList) return [[path, value.join(", ")]];
  // A manifest stands for a file.
  if ("chunks" in value) return [[path, `a file of ${bytes(value.len_bytes)}`]];
  return Object.entries(value).flatMap(([key, inner]) => flat(inner, path ? `${path}.${key}` : key));
}
