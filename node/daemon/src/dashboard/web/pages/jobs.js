// Which jobs are there, and how far is each?

import { h } from "../dom.js";
import { clock, count, short } from "../format.js";
import { bar, empty, headline, sign } from "../parts.js";
import { table } from "../table.js";

export const jobs = { title: "Jobs", paths: () => ["jobs"], view };

/** @param {any} job */
const href = (job) => `#/job/${encodeURIComponent(job.model)}/${job.job}`;

/** @param {import("../parts.js").View} view */
function view(view) {
  const listed = (view.told("jobs")?.jobs ?? []).filter((/** @type {any} */ j) => j.job);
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
      words: (j) => [j.name, j.model, j.job, state(j)].join(" "),
      columns: [
        { title: "Job", cell: (j) => h("a", { href: href(j) }, j.name ?? short(j.job)), by: (j) => j.name ?? "" },
        { title: "Model", cell: (j) => j.model, by: (j) => j.model },
        { title: "State", cell: (j) => (state(j) === "running" ? [sign("good"), " running"] : state(j)), by: state },
        {
          title: "Steps",
          cell: (j) =>
            typeof j.of !== "number"
              ? "not reported"
              : [bar(j.steps, j.of, `${j.steps} of ${j.of}`), ` ${j.steps} of ${j.of}`],
          by: (j) => (j.steps ?? 0) / (j.of || 1),
        },
        {
          title: "Submitted",
          cell: (j) => (j.submitted ? clock(j.submitted) : "not reported"),
          by: (j) => j.submitted ?? 0,
        },
      ],
    }),
  ];
}
