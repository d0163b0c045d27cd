// Does it learn, and what holds it up?

import { chart } from "../chart.js";
import { confirm } from "../dialog.js";
import { h } from "../dom.js";
import { alarms, falls, learns, phases, progress, sentence, ENDS, runs } from "../facts.js";
import { bytes, clock, count, nodeLabel, short, span, took } from "../format.js";
import { lacking } from "../history.js";
import { bar, empty, facts, headline, section, sign } from "../parts.js";
import { ALL_JOBS, isEvaluation, jobLink, jobWith, knownJobs, laterEvaluations, ownSteps, runSteps } from "../runs.js";
import { compared, comparison } from "./comparison.js";
import { feedback } from "./feedback.js";
import { rewards, scores } from "./learning.js";
import { servers } from "./servers.js";
import { settings } from "./settings.js";
import { volunteers } from "./volunteers.js";

export const job = {
  title: "Job",
  paths: (/** @type {string[]} */ [model]) => [ALL_JOBS, `leader/${model}`, "now", "status", "feedback"],
  view,
};

/** @param {import("../parts.js").View} view */
function view(view) {
  const [model, id] = view.args;
  const job = jobWith(knownJobs(view), id);
  const led = view.told(`leader/${model}`);
  if (!job) {
    const why = view.error(`leader/${model}`);
    return [
      headline({ tone: "look", text: `Job ${short(id)} is not known here.`, why }),
      h("a", { href: "#/jobs" }, "All jobs"),
    ];
  }
  const timed = view.told("now")?.running.find((/** @type {any} */ j) => j.job === job.job);
  // The servers tell a job's settings only to invited nodes.
  if (job.groups_per_step === null) return forVolunteer(job, timed?.left_ms);
  const own = ownSteps(view, job);
  const run = runSteps(view, job);
  const sets = [
    ...new Set([
      ...own.flatMap((step) => Object.keys(step.metrics?.reward ?? {})),
      ...(job.evaluations ?? []).flatMap((/** @type {any} */ e) => Object.keys(e.scores)),
    ]),
  ].sort();
  // The gate's tasks never train, and have a table of their own.
  const isOfRatings = own.some((step) => step.metrics?.reward?.feedback !== undefined) && job.group_size === null;
  const judged = isEvaluation(job) ? [] : sets.filter((set) => !(isOfRatings && set === "heldout"));
  const learned = judged.map((set) => learns(set, job, own));
  const fromTeacher = own.flatMap((step) => step.metrics?.teacher_kl ?? []);
  if (fromTeacher.length) learned.push(falls("teacher", "KL divergence in training", fromTeacher));
  const loud = alarms(own);
  /** @type {import("../facts.js").Wait[]} */
  const waits = view.told("now")?.waits ?? [];
  const isTroubled = !job.end && (!led || waits.some((wait) => wait.title));
  const needsLook = loud.length > 0 || learned.some((l) => l.tone === "look") || isTroubled;
  const tone = needsLook ? "look" : job.end ? "calm" : "good";
  const current = led?.jobs?.find((/** @type {any} */ j) => !j.end);
  const isCurrent = !job.end && current?.job === job.job;
  const opening = [
    headline({ tone, text: `${job.name}: ${progress(job, timed?.left_ms)}.` }),
    !isEvaluation(job) && bar(job.steps, job.of, `${job.steps} of ${count(job.of, "step")}`),
    isCurrent &&
      led?.activity?.doing &&
      h("p", { key: "doing" }, `Now: ${led.activity.doing}${lasting(view.now - led.activity.since_ms)}.`),
    !job.end &&
      current &&
      !isCurrent &&
      h("p", { key: "behind" }, `It waits for ${current.name}, which has the model now.`),
    !job.end &&
      !led &&
      h(
        "p",
        { key: "unled", class: "bad" },
        sign("look"),
        ` ${sentence(view.error(`leader/${model}`) ?? "Its leader does not respond")}`,
      ),
    relatives(view, job),
    job.dropped
      ? h("p", { key: "dropped" }, `Its model ${model} was dropped.`)
      : h("p", { key: "episodes" }, h("a", { href: `#/episodes/${job.job}` }, "Its episodes")),
    !job.end && view.session.may_act && stop(job),
  ];
  if (isEvaluation(job)) {
    const result = job.evaluations.length ? scores(job, []) : empty("It has no scores.");
    return [opening, section("Scores", result), section("Settings", settings(view, job))];
  }
  return [
    opening,
    feedback(view, (served) => served.job === job.job),
    section(
      "Does it learn?",
      learned.length > 0 &&
        h(
          "ul",
          { class: "plain" },
          learned.map((l) =>
            h("li", { key: l.text }, sign(l.tone), ` ${l.text}`, l.why && h("span", { class: "soft" }, ` (${l.why})`)),
          ),
        ),
      loud.map((text) => h("p", { key: text }, sign("look"), ` ${text}`)),
      run.length > 1
        ? rewards(view, [job, ...compared(view, job)])
        : job.steps > job.first_step + 1
          ? lacking(job)
          : empty("The curve begins with the second step."),
      run.length > 1 && comparison(view, job),
      scores(job, laterEvaluations(knownJobs(view)).get(job.job) ?? []),
    ),
    section(
      "What is the bottleneck?",
      own.length
        ? times(own, (isCurrent && led?.ledger?.bottleneck) || own.at(-1).metrics.bottleneck, isOfRatings)
        : empty("Known after the first step."),
      isCurrent && led?.ledger ? ledger(led.ledger) : own.some((step) => step.metrics.unused) && unused(own),
    ),
    isCurrent &&
      led?.ledger?.single_replica &&
      h("p", { key: "replica", class: "soft" }, "Only the leader stores a replica of the newest weights."),
    servers(view, own),
    volunteers(view, own, ((current ?? led?.jobs?.at(-1))?.job === job.job && led.volunteers) || []),
    run.length > 1 && section("Is training stable?", h("div", { class: "small-charts" }, health(run))),
    run.length > 1 && means(run),
    !job.dropped && job.kept.length > 0 && section("What does it keep?", keptVersions(job)),
    section("Settings", settings(view, job)),
  ];
}

/** @param {any} job @param {number | undefined} leftMs */
function forVolunteer(job, leftMs) {
  const why = "This node has no invitation, so it sees neither the job's curves nor its settings.";
  return [
    headline({ tone: job.end ? "calm" : "good", text: `${job.name}: ${progress(job, leftMs)}.`, why }),
    bar(job.steps, job.of, `${job.steps} of ${count(job.of, "step")}`),
    h("p", { key: "own" }, h("a", { href: "#/machine" }, "What this machine has contributed")),
  ];
}

/** Where the job began, and what goes on from it. @param {import("../parts.js").View} view @param {any} job */
function relatives(view, job) {
  const jobs = knownJobs(view);
  const start = job.resumes ? { ...job.resumes, step: job.first_step } : job.origin;
  const children = [...jobs.values()].filter((other) => job.submissions.includes(other.resumes?.job));
  const link = (/** @type {any} */ other) => [jobLink(other), other.name !== other.model && ` on ${other.model}`];
  const verb = isEvaluation(job) ? "evaluates" : job.resumes ? "goes on from" : "began with the weights of";
  const resumes = job.submissions.length - 1;
  const resumed = resumes > 0 ? `, and resumed ${resumes > 1 ? `${resumes} times, last ` : ""}at ${clock(job.resumed)}` : "";
  return [
    h("p", { key: "submitted" }, `It was submitted at ${clock(job.submitted)}${resumed}.`),
    job.stopped_by && h("p", { key: "stopped" }, `It was stopped by ${nodeLabel(job.stopped_by, view.told("status")?.names[job.stopped_by])}.`),
    start && h("p", { key: "parent" }, `It ${verb} step ${start.step} of `, link(jobWith(jobs, start.job) ?? start), "."),
    children.length > 0 &&
      h("p", { key: "children" }, "Its training is continued by ", children.map((child, i) => [i > 0 && ", ", link(child)]), "."),
  ];
}

/** Why a version is kept. @type {Record<string, string>} */
const KEPT_AS = { base: "start", periodic: "keep_every", recent: "candidate for the peak" };

/** @param {any} job */
function keptVersions(job) {
  const reasons = (/** @type {any} */ { kinds, pins, has_optimizer_state }) => [
    ...kinds.map((/** @type {string} */ kind) => KEPT_AS[kind] ?? kind),
    ...pins.map((/** @type {string} */ pin) => `pinned as ${pin}`),
    ...(kinds.length + pins.length ? [] : ["formerly last or peak"]),
    ...(has_optimizer_state ? ["with its optimizer state"] : []),
  ];
  return [
    facts(job.kept.map((/** @type {any} */ kept) => [`Step ${kept.step}`, reasons(kept).join(", ")])),
    h("p", { class: "soft", key: "size" }, `Deleting the job frees ${bytes(job.size_bytes)}, besides its episodes.`),
  ];
}

/** Work that changes all the time has no age worth a word. @param {number} ms */
function lasting(ms) {
  return ms > 10_000 ? `, for ${span(ms)}` : "";
}

/** @param {any} job */
function stop(job) {
  const ask = () =>
    confirm({
      title: `Stop ${job.name}?`,
      effect:
        "It takes no further step. The model and the steps so far stay, so you can resume the job later. The next job of this model begins.",
      button: "Stop the job",
      path: `jobs/${job.job}/stop`,
      body: {},
      done: `${job.name} is stopped.`,
    });
  return h("p", { key: "stop" }, h("button", { type: "button", onclick: ask }, "Stop the job"));
}

/** @param {any[]} own @param {string} bottleneck as the leader has measured it @param {boolean} isOfRatings */
function times(own, bottleneck, isOfRatings) {
  const { times, whole, words } = phases(own);
  /** @type {[string, number, string][]} */
  const parts = [
    ["Collect", times.collect, "a"],
    ["Train", times.train, "b"],
    ["Replicate", times.replicate, "c"],
  ];
  let at = 0;
  const rect = (/** @type {[string, number, string]} */ [name, time, kind]) => {
    const width = (1000 * time) / (whole || 1);
    at += width;
    return h("rect", {
      key: name,
      class: `phase-${kind}`,
      x: at - width,
      y: 0,
      width: Math.max(0, width - 3),
      height: 16,
    });
  };
  return [
    h("p", { key: "words" }, isOfRatings ? "Collecting is the wait for users' ratings." : (BOTTLENECKS.get(bottleneck) ?? words)),
    h(
      "svg",
      {
        key: "phases",
        class: "phases",
        viewBox: "0 0 1000 16",
        preserveAspectRatio: "none",
        role: "img",
        "aria-label": words,
      },
      parts.map(rect),
    ),
    h(
      "p",
      { class: "legend", key: "legend" },
      parts.map(([name, time, kind]) =>
        h("span", { key: name }, h("i", { class: `phase-${kind}` }), ` ${name} ${took(time)}`),
      ),
    ),
    h(
      "p",
      { class: "soft", key: "base" },
      own.length > 1 ? `Mean of the last ${Math.min(10, own.length)} steps.` : "Of the first step.",
    ),
  ];
}

/** @param {any} ledger */
function ledger(ledger) {
  return facts([
    ["Running episodes", ledger.running - ledger.leased_ahead],
    ["Ended, not trained on yet", ledger.accepted],
    ["Aborted by clients", ledger.aborted],
    ["Leases that expired", ledger.leases_expired],
    ["Rejected as invalid", ledger.rollouts_invalid],
    ["Too stale to train", ledger.stale_dropped],
    ["Past the straggler timeout", ledger.given_up],
  ]);
}

/** The episodes that did not train, in a job that has no ledger any more. @param {any[]} own */
function unused(own) {
  const sum = (/** @type {string} */ cause) => own.reduce((sum, step) => sum + (step.metrics.unused?.[cause] ?? 0), 0);
  return facts([
    ["Aborted by clients", sum("aborted")],
    ["Leases that expired", sum("expired")],
    ["Too stale to train", sum("stale")],
    ["Past the straggler timeout", sum("given_up")],
    ["Run twice", sum("second_runs")],
  ]);
}

const BOTTLENECKS = new Map([
  ["training", "Training limits the job: a faster GPU would help, and so would more invited servers if steps can be shared."],
  ["generation", "Generation limits the job: more servers would help, or more agents if the servers are idle."],
  ["weights", "The transfer of weights limits the job: LoRA, a lower rank or a faster uplink would help."],
  ["long_episodes", "The longest episodes limit the job: a higher staleness_max would help."],
]);

/** Figures of each step, with what to make of them. */
const HEALTH = [
  ["mismatch_kl", "Mismatch KL", "How far the trained policy is from the policy that sampled. It grows with the staleness."],
  ["update_kl", "Update KL", "How far one step moves the policy. It grows with the square of the learning rate."],
  ["entropy", "Entropy", "Falls as the model becomes more confident; at 0 it no longer explores."],
  ["grad_norm", "Gradient norm", "Spikes indicate steps with large updates."],
  ["clip_fraction", "Clipped tokens", "Clipping removes their gradient. Above a fifth, it slows learning."],
  ["staleness_mean", "Staleness", "Versions between sampling and training."],
  ["loss", "Loss", "Not very informative by itself in reinforcement learning."],
];

/** A step's figures of whole episodes, each with its title. @param {any} stats @param {string[]} ends */
function episodeMeans(stats, ends) {
  if (!stats) return [];
  return [
    ["Turns per episode", stats.turns_mean],
    ["Standard deviation of the rewards in a group", stats.group_reward_std],
    ...ends.map((end) => [`Share of episodes that ${ENDS[end]}`, (stats.ends[end] ?? 0) / runs(stats)]),
  ];
}

/** Curves of the completions' lengths, of the agent's metrics and of the parts of its rewards. @param {any[]} run */
function means(run) {
  const x = run.map(({ step }) => step);
  /** @type {Map<string, (number | null)[]>} */
  const all = new Map();
  const ends = Object.keys(ENDS).filter((end) => run.some(({ metrics }) => metrics?.episode_stats?.ends[end]));
  run.forEach(({ metrics }, step) => {
    const stats = metrics?.rollout_stats;
    if (!stats) return;
    const named = [
      ["Completion length in tokens", stats.completion_length_mean],
      ["Share of truncated completions", stats.truncated_fraction],
      ...episodeMeans(metrics.episode_stats, ends),
      ...(typeof metrics.teacher_kl === "number" ? [["KL divergence from the teacher", metrics.teacher_kl]] : []),
      ...Object.entries(metrics.loss_formula ?? {}).map(([name, mean]) => [`Loss formula: ${name}`, mean]),
      ...Object.entries(metrics.advantage_formula ?? {}).map(([name, mean]) => [`Advantage formula: ${name}`, mean]),
      ...Object.entries(stats.metrics).map(([name, mean]) => [`Metric ${name}`, mean]),
      ...Object.entries(stats.agent_rewards).map(([name, mean]) => [`Reward of agent ${name}`, mean]),
      ...Object.entries(stats.turn_rewards).map(([turn, mean]) => [`Reward of turn ${Number(turn) + 1}`, mean]),
    ];
    for (const [title, mean] of named) {
      // Agents may invent names without end, and each chart costs memory.
      if (!all.has(title) && all.size < 64) all.set(title, Array(run.length).fill(null));
      all.get(title)?.splice(step, 1, mean);
    }
  });
  const figures = [...all].map(([title, values]) =>
    h(
      "figure",
      { key: title },
      h("figcaption", null, h("strong", null, title)),
      chart({ name: title, x, height: 130, curves: [{ label: "Mean", values }] }),
    ),
  );
  return all.size > 0 && section("What do the episodes report?", h("div", { class: "small-charts" }, figures));
}

/** @param {any[]} run */
function health(run) {
  const x = run.map(({ step }) => step);
  // A step that trained nothing measured nothing: its zeros would look like a collapse.
  const measured = run.map((step) => (step.metrics?.trained_tokens ? step.metrics : null));
  if (measured.filter(Boolean).length < 2) return empty("Fewer than two steps have trained.");
  return HEALTH.map(([key, title, text]) =>
    h(
      "figure",
      { key },
      h("figcaption", null, h("strong", null, title), h("span", { class: "soft" }, ` ${text}`)),
      chart({
        name: title,
        x,
        height: 130,
        curves: [{ label: title, values: measured.map((metrics) => metrics?.[key] ?? null) }],
      }),
    ),
  );
}
