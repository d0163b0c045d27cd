// Who helps without an invitation, and did their tokens pass the check?

import { h } from "../dom.js";
import { clock, short } from "../format.js";
import { facts, section, sign } from "../parts.js";
import { table } from "../table.js";

/** @type {Record<string, string>} */
const STATES = { away: "Away", waiting: "Waiting for a free slot", accepted: "Accepted" };

/** @type {Record<string, string>} */
const FAULTS = {
  draw: "its tokens are not those that the model draws",
  token: "it sent a token that no engine can have drawn",
  receipt: "its receipt is not for the request and its tokens",
  version: "it named a version that the model does not have",
  stream: "it broke off completions that it had begun",
  agent: "agents keep failing after its completions",
};

const KINDS = [
  ["given", "Tokens given"],
  ["trained", "Trained"],
  ["refused", "Refused"],
  ["not_needed", "Not needed"],
];

/** @param {any} volunteer @returns {import("../dom.js").Child} */
function state({ state, suspension, trial_tokens_left }) {
  if (!suspension) return state === "on_trial" ? `On trial for ${trial_tokens_left} more tokens` : (STATES[state] ?? state);
  return [sign("look"), ` Suspended until ${clock(suspension.until)}: ${FAULTS[suspension.fault] ?? suspension.fault}`];
}

/** @param {any} row a volunteer or a job @param {string} kind @returns {number} */
function count({ tokens }, kind) {
  return kind === "not_needed" ? Math.max(0, tokens.given - tokens.trained - tokens.refused) : tokens[kind];
}

/** @param {any} volunteer @param {string} kind */
function tokens(volunteer, kind) {
  return count(volunteer, kind).toLocaleString("en");
}

const TOKEN_COLUMNS = KINDS.map(([kind, title]) => ({
  title,
  cell: (/** @type {any} */ row) => tokens(row, kind),
  by: (/** @type {any} */ row) => count(row, kind),
  right: true,
}));

/** This node's tokens in all jobs. @param {import("../parts.js").View} view @param {any[]} jobs */
export function credit(view, jobs) {
  if (jobs.length === 0) return false;
  const total = (/** @type {string} */ kind) => jobs.reduce((sum, job) => sum + count(job, kind), 0).toLocaleString("en");
  /** @type {import("../table.js").Column<any>[]} */
  const columns = [{ title: "Job", cell: (row) => `${row.name} (${row.model})`, by: (row) => row.name }, ...TOKEN_COLUMNS];
  return section(
    "Its tokens in all jobs",
    facts(KINDS.map(([kind, title]) => /** @type {[string, string]} */ ([title, total(kind)]))),
    table(view, { name: "credit", rows: [...jobs].reverse(), key: (row) => row.job, words: (row) => row.name, columns }),
  );
}

/**
 * A job's volunteers. Its steps have their tokens, also after the job and where its leader lacks the early ones.
 * @param {import("../parts.js").View} view @param {any[]} steps @param {any[]} reported by the leader, if this is its latest job
 */
export function volunteers(view, steps, reported) {
  /** @type {Map<string, any>} */
  const all = new Map();
  for (const { metrics } of steps) {
    for (const [node, more] of Object.entries(metrics?.volunteers ?? {})) {
      const row = all.get(node) ?? { node, state: "–", tokens: { given: 0, trained: 0, refused: 0 } };
      for (const kind of Object.keys(row.tokens)) row.tokens[kind] += more[kind];
      all.set(node, { ...row, name: metrics.volunteer_names?.[node] ?? row.name });
    }
  }
  for (const volunteer of reported) {
    const row = all.get(volunteer.node);
    all.set(volunteer.node, { ...row, ...volunteer, tokens: row?.tokens.given > volunteer.tokens.given ? row.tokens : volunteer.tokens });
  }
  if (all.size === 0) return false;
  const name = (/** @type {any} */ row) => view.told("status")?.names[row.node] ?? row.name ?? "";
  /** @type {import("../table.js").Column<any>[]} */
  const columns = [
    { title: "Server", cell: (row) => h("code", null, short(row.node)), by: (row) => row.node },
    { title: "Name", cell: name, by: name },
    { title: "State", cell: state, by: (row) => row.state },
    ...TOKEN_COLUMNS,
  ];
  const rows = [...all.values()].sort((a, b) => b.tokens.given - a.tokens.given);
  return section(
    "What do volunteers give?",
    table(view, { name: "volunteers", rows, key: (row) => row.node, words: (row) => `${row.node} ${name(row)} ${row.state}`, columns }),
    h("p", { class: "soft", key: "rest" }, "Tokens are not needed if they give no gradient, as in a group with equal rewards."),
  );
}

/** This node as a volunteer. @param {any} status */
export function asVolunteer(status) {
  return status.models.flatMap((/** @type {any} */ { model, volunteers }) =>
    (volunteers ?? [])
      .filter((/** @type {any} */ own) => own.node === status.node)
      .map((/** @type {any} */ own) =>
        section(
          `In the latest job of ${model}`,
          facts([
            ["State", state(own)],
            ...KINDS.map(([kind, title]) => /** @type {[string, string]} */ ([title, tokens(own, kind)])),
          ]),
        ),
      ),
  );
}
