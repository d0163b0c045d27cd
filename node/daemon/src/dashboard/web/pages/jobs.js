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
  const open = listed.filter((/** @type {any} */ j) => !j.end).length;
  return [
    headline({
      tone: open ? "good" : "calm",
      text: open
        ? `${count(open, "job")} of ${listed.length} not over yet.`
        : listed.length === 1
          ? "The only job so far is over."
          : `All ${listed.length} jobs are over.`,
    }),
    table(view, {
      name: "jobs",
      rows: [...listed].reverse(),
      key: (j) => j.job,
      words: (j) => [j.name, j.model, j.job, j.end ?? "running"].join(" "),
      columns: [
        { title: "Job", cell: (j) => h("a", { href: href(j) }, j.name ?? short(j.job)), by: (j) => j.name ?? "" },
        { title: "Model", cell: (j) => j.model, by: (j) => j.model },
        { title: "State", cell: (j) => (j.end ? j.end : [sign("good"), " not over"]), by: (j) => j.end ?? "" },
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
