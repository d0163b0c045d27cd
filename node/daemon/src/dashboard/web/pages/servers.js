// What does each invited server sample and train?

import { h } from "../dom.js";
import { short } from "../format.js";
import { section } from "../parts.js";
import { table } from "../table.js";

/** @type {Record<string, string>} */
const NO_PART = {
  not_needed: "Training keeps up with the episodes without it.",
  starting: "Its trainer or the newest adapters were not ready in time.",
  too_slow: "It could not compute and send a part before the others finish.",
  older_release: "It ran an older release.",
  opted_out: "It runs with --no-shared-steps.",
  cannot_train: "Its device cannot train this job.",
  failed: "It failed in a recent step, and will be asked again.",
  wrong_sum: "It sent a wrong gradient. Check its device with starling doctor.",
};

/** @type {Record<string, string>} */
const UNSHARED = {
  full_fine_tuning: "only jobs with LoRA adapters share their steps",
  minibatches: "a step with several minibatches cannot be shared",
  opted_out: "it runs with --no-shared-steps",
  older_nodes: "the model or one of its servers was of an older release",
  short_steps: "a step takes less than a second",
};

/** Each server's share of a job's steps. @param {import("../parts.js").View} view @param {any[]} own */
export function servers(view, own) {
  /** @type {Map<string, { node: string, sampled: number, trained: number }>} */
  const sums = new Map();
  const whole = { sampled: 0, trained: 0 };
  const steps = own.map((step) => step.metrics).filter((metrics) => Object.keys(metrics?.servers ?? {}).length > 0);
  for (const metrics of steps) {
    for (const [node, share] of Object.entries(metrics.servers)) {
      const { sampled = 0, trained = 0 } = sums.get(node) ?? {};
      sums.set(node, { node, sampled: sampled + share.sampled_tokens, trained: trained + share.trained_tokens });
      whole.sampled += share.sampled_tokens;
      whole.trained += share.trained_tokens;
    }
    for (const { given } of Object.values(metrics.volunteers ?? {})) whole.sampled += given;
  }
  const last = steps.at(-1);
  if (!last) return false;
  const name = (/** @type {any} */ row) => view.told("status")?.names[row.node] ?? "";
  const share = (/** @type {string} */ title, /** @type {"sampled" | "trained"} */ kind) => ({
    title,
    cell: (/** @type {any} */ row) => (whole[kind] ? `${Math.round((100 * row[kind]) / whole[kind])} %` : "–"),
    by: (/** @type {any} */ row) => row[kind],
    right: true,
  });
  const reason = (/** @type {any} */ row) => NO_PART[last.servers[row.node]?.no_part] ?? "";
  /** @type {import("../table.js").Column<any>[]} */
  const columns = [
    { title: "Server", cell: (row) => [h("code", null, short(row.node)), ` ${name(row)}`], by: (row) => row.node },
    share("Sampled", "sampled"),
    share("Trained", "trained"),
    { title: "Why it computed no gradients in the last step", cell: reason, by: reason },
  ];
  const rows = [...sums.values()].sort((a, b) => b.trained - a.trained || b.sampled - a.sampled);
  return section(
    "What does each server do?",
    table(view, { name: "servers", rows, key: (row) => row.node, words: (row) => `${row.node} ${name(row)}`, columns }),
    last.unshared in UNSHARED &&
      h("p", { class: "soft", key: "alone" }, `The leader computes every gradient, because ${UNSHARED[last.unshared]}.`),
  );
}
