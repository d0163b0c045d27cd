// What did the model see and say, and what trained?

import { h } from "../dom.js";
import { ENDS, sentence } from "../facts.js";
import { clock, count, figure, short, took, version } from "../format.js";
import { stepsPath } from "../history.js";
import { empty, facts, headline, kept, prose, section, sign } from "../parts.js";
import { jobLink } from "../runs.js";
import { dataUrl, get } from "../session.js";
import { taskOf } from "../tasks.js";

export const episode = { title: "Episode", paths: (/** @type {string[]} */ [id]) => [`rollouts/${id}`], view };

/** @param {import("../parts.js").View} view */
function view(view) {
  const id = view.args[0];
  const told = view.told(`rollouts/${id}`);
  if (!told)
    return [
      headline({ tone: "look", text: "This episode is not here.", why: view.error(`rollouts/${id}`) }),
      h("a", { href: "#/episodes" }, "All episodes"),
    ];
  const r = told.rollout;
  const timelines = told.messages ?? [];
  const use = trained(view, told);
  const chosen = Math.min(view.state.timeline ?? 0, Math.max(0, timelines.length - 1));
  return [
    headline({
      tone: "calm",
      text: ending(told),
      why: `${count(r.turns.length, "call")} to ${r.model}, ${took(r.ended - r.started)}, ${clock(r.started)}`,
    }),
    truncation(r.turns),
    told.trained?.group?.length > 1 &&
      h("p", { key: "group" }, h("a", { href: `#/group/${id}` }, "Compare it with the other episodes of its group")),
    view.session.sees_texts && section("Task", task(taskOf(view, r, r))),
    section("What was trained on?", h("p", null, sign(use.tone), ` ${use.text}`), advantages(told.trained?.advantages)),
    (timelines.length !== 1 || !r.timelines) && section("Timelines", tree(view, told, chosen)),
    view.session.sees_texts
      ? [
          section(
            "Conversation",
            timelines.length
              ? talk(view, id, timelines[chosen], r.turns)
              : empty("The agent made no call, or this node has no tokenizer of the model."),
          ),
          timelines.length > 0 && section("Tokens", tokens(view, id, chosen, r.turns, use.word)),
          r.cause ? section("Why the agent failed", h("pre", { tabindex: "0" }, r.cause)) : false,
          r.output ? section("The agent's last output", h("pre", { tabindex: "0" }, r.output)) : false,
        ]
      : section(
          "Conversation",
          empty("This read-only link does not show prompts and completions.", "`starling dashboard --read-only --with-texts` makes one that shows them."),
        ),
    section("Facts", facts(about(view, told))),
  ];
}

/** @param {import("../tasks.js").Task} task */
export function task({ fields, failed }) {
  if (!fields) return empty(failed ? sentence(failed) : "Reading it …");
  if (!fields.length) return empty("The task has only an id.");
  return h("div", { class: "task" }, facts(fields.map(({ name, text }) => [name, text])));
}

/** @param {any[]} turns */
function truncation(turns) {
  const cut = turns.filter((turn) => turn.finish === "length").length;
  const which = turns.length === 1 ? "The completion was" : `${cut} of ${turns.length} completions ${cut === 1 ? "was" : "were"}`;
  const text = ` ${which} truncated by \`max_tokens\` or by the end of the context.`;
  return cut > 0 && h("p", { key: "truncated" }, sign("look"), prose(text));
}

/** @param {number[] | null | undefined} values */
function advantages(values) {
  if (!values?.length) return false;
  const signed = values.map((value) => `${value > 0 ? "+" : ""}${figure(value)}`).join(", ");
  const name = values.length === 1 ? "Advantage" : "Advantage of each turn";
  const meaning = " Training makes tokens with a positive advantage more likely, and those with a negative one less.";
  return h("p", { key: "advantage" }, `${name}: ${signed}.`, h("span", { class: "soft" }, meaning));
}

/** How an episode ended, as a sentence. @param {any} details */
function ending(details) {
  const { task, end } = details.rollout;
  const { reward, isAgents } = rewardOf(details);
  const cause = ENDS[end] ? `${ENDS[end]}, and ` : "";
  const result = reward === null ? "without a reward" : `with reward ${figure(reward)}`;
  return `${task.id} ${cause}ended ${result}${isAgents ? " from its agent" : ""}.`;
}

/**
 * The reward that trained, or else the agent's, which judges and the job's `limit_reward` may replace.
 * @param {any} details @returns {{ reward: number | null, isAgents: boolean }}
 */
export function rewardOf({ rollout, trained, total_reward }) {
  const reward = trained?.reward ?? null;
  return { reward: reward ?? (rollout.unscored ? null : total_reward), isAgents: reward === null };
}

/**
 * What became of the episode, and the same in a few words for each of its sampled tokens.
 * @param {import("../parts.js").View} view @param {any} told
 * @returns {{ tone: import("../parts.js").Tone, text: string, word: string }}
 */
function trained(view, { rollout: r, trained }) {
  const word = "trained nothing";
  if (r.purpose !== "train") return { tone: "calm", text: "Nothing: it was an evaluation, which trains nothing.", word };
  const sampled = (r.timelines ?? []).flatMap((/** @type {any} */ t) => t.loss_mask).filter(Boolean).length;
  const tokens = r.timelines ? count(sampled, "sampled token") : "its sampled tokens";
  if (!trained) return { tone: "calm", text: "Nothing so far: no step has trained on this episode yet.", word: "not trained on yet" };
  const step = fetched(view, stepsPath(r, trained.version))?.steps.find((/** @type {any} */ s) => s.version === trained.version);
  const which = step ? `step ${step.step} (${clock(step.at)})` : `the step to policy version v${version(trained.version)}`;
  if (trained.masked) return { tone: "calm", text: `Nothing: ${which} included this episode, but it was masked out of the loss.`, word };
  if (trained.teaches === false) {
    const text = `Nothing: ${which} included this episode, but all rewards of its group were equal, so there was nothing to learn.`;
    return { tone: "calm", text, word };
  }
  if (trained.teaches === null) {
    const text = `${which} included this episode, but this node cannot read the rest of its group, on which its advantage depends`;
    return { tone: "calm", text: sentence(text), word: "in a step" };
  }
  return { tone: "good", text: `${sentence(tokens).slice(0, -1)} trained, in ${which}.`, word: "trained" };
}

/**
 * The response at `path`, which is fetched once. It is missing until then, and if this node may not read it.
 * @param {import("../parts.js").View} view @param {string} path @returns {any}
 */
function fetched(view, path) {
  return kept(view, path, () => {
    const read = { value: undefined };
    get(path)
      .then((value) => Object.assign(read, { value }))
      .then(view.redraw, view.redraw);
    return read;
  }).value;
}

/** @param {import("../parts.js").View} view @param {any} told @returns {[string, import("../dom.js").Child][]} */
function about(view, { id, rollout: r, judged }) {
  const purpose = r.purpose === "train" ? "training" : "evaluation";
  // The rollout has the id of a submission, which after a resume is not the job's.
  const job = fetched(view, `data/jobs?${new URLSearchParams({ model: r.model, named: r.job })}`)?.jobs[0];
  return [
    ["Job", jobLink(job ?? r)],
    ["Set", r.task.set],
    ["Purpose", purpose],
    ["Agent", r.agent],
    ["Client", h("code", null, short(r.gateway))],
    [
      "Judges",
      judged
        ? Object.entries(judged.scores)
            .map(([name, score]) => `${name} ${figure(/** @type {number} */ (score))}`)
            .join(", ")
        : "no scores are recorded",
    ],
    ["Agent's reward", judged ? (r.unscored ? "none" : JSON.stringify(r.reward)) : false],
    [
      "Metrics",
      Object.entries(r.metrics ?? {})
        .map(([name, value]) => `${name} ${figure(/** @type {number} */ (value))}`)
        .join(", ") || "the agent reported none",
    ],
    ["Rollout", h("code", { title: id }, id.slice(0, 16))],
  ];
}

/** Where timelines part: the beginning that two of them share is one. @param {any[]} timelines */
function parents(timelines) {
  return timelines.map((timeline, i) => {
    let parent = -1;
    let shared = 0;
    for (let other = 0; other < i; other++) {
      const tokens = timelines[other].tokens;
      let same = 0;
      while (same < tokens.length && tokens[same] === timeline.tokens[same]) same += 1;
      // Images of one size have equal tokens.
      const differs = (/** @type {any} */ span, /** @type {number} */ n) =>
        span.image.hash !== timelines[other].images[n]?.image.hash;
      same = Math.min(same, timeline.images.find(differs)?.offset ?? same);
      if (same > shared) [parent, shared] = [other, same];
    }
    return { parent, shared, len: timeline.tokens.length, trained: timeline.loss_mask.filter(Boolean).length };
  });
}

/** @param {import("../parts.js").View} view @param {any} told @param {number} chosen */
function tree(view, told, chosen) {
  const { turns, timelines } = told.rollout;
  const causes = (/** @type {number} */ i) =>
    turns.find((/** @type {any} */ t) => t.timeline === i && t.fork_cause)?.fork_cause;
  if (!timelines)
    return h(
      "ul",
      { class: "plain" },
      turns.map((/** @type {any} */ t, /** @type {number} */ i) =>
        h(
          "li",
          { key: i },
          `Call ${i + 1}: ${count(t.completion_len, "token")} generated, prompt length ${t.prompt_len}${t.fork_cause ? `, a new timeline: ${t.fork_cause}` : ""}`,
        ),
      ),
    );
  if (!timelines.length) return empty("The agent made no call.");
  const all = kept(view, "parents", () => parents(timelines));
  const longest = Math.max(...all.map((/** @type {any} */ t) => t.len));
  const choose = (/** @type {number} */ i) => () => {
    view.state.timeline = i;
    view.redraw();
  };
  const row = (/** @type {any} */ t, /** @type {number} */ i) => {
    const scale = 1000 / (longest || 1);
    const from = t.parent >= 0 ? ` leaves ${t.parent + 1} after ${count(t.shared, "token")}` : "";
    const cause = causes(i) ? `: ${causes(i)}` : from ? ": cause not recorded" : "";
    return h(
      "li",
      { key: i },
      h("button", { type: "button", "aria-pressed": String(i === chosen), onclick: choose(i) }, `Timeline ${i + 1}`),
      h("span", null, `${count(t.len, "token")}, ${t.trained} trained${from}${cause}`),
      h(
        "svg",
        { viewBox: "0 0 1000 10", preserveAspectRatio: "none", "aria-hidden": "true" },
        h("rect", { class: "shared", x: 0, y: 4, width: t.shared * scale, height: 2 }),
        h("rect", {
          class: "own",
          x: t.shared * scale,
          y: 1,
          width: Math.max(4, (t.len - t.shared) * scale),
          height: 8,
        }),
      ),
    );
  };
  return h("ol", { class: "timelines" }, all.map(row));
}

/** @param {import("../parts.js").View} view @param {string} id @param {string} hash */
function image(view, id, hash) {
  const file = kept(view, `image ${hash}`, () => {
    const state = { url: "", note: "Reading the image …" };
    dataUrl(`images/${id}/${hash}`)
      .then((url) => Object.assign(state, { url }))
      .catch((error) => Object.assign(state, { note: sentence(error.message) }))
      .finally(view.redraw);
    return state;
  });
  return file.url ? h("img", { src: file.url, alt: `Image ${short(hash)} of this message` }) : empty(file.note);
}

/** @param {import("../parts.js").View} view @param {string} id @param {any[]} messages @param {any[]} turns */
export function talk(view, id, messages, turns) {
  const one = (/** @type {any} */ m, /** @type {number} */ i) => {
    const isSampled = m.turn !== null;
    const who = isSampled ? "model" : m.role === "assistant" ? "assistant (given, not sampled)" : m.role;
    return h(
      "li",
      { key: i, class: isSampled ? "model" : "given" },
      h("h3", null, who, isSampled && turns[m.turn]?.finish === "length" && " (truncated)"),
      m.reasoning && h("p", { class: "thoughts" }, m.reasoning),
      m.content && h("p", null, m.content),
      (m.images ?? []).map((/** @type {string} */ hash) => image(view, id, hash)),
      (m.tool_calls ?? []).map((/** @type {any} */ call, /** @type {number} */ n) =>
        h("pre", { key: `call ${n}`, tabindex: "0" }, `${call.name} ${call.arguments}`),
      ),
    );
  };
  return h("ol", { class: "talk" }, messages.map(one));
}

/** Limits of a token's probability, from sure to surprising. */
const STEPS = [-0.05, -0.35, -1.2, -3];

/**
 * @param {import("../parts.js").View} view @param {string} id @param {number} timeline @param {any[]} turns
 * @param {string} word what became of the tokens that may train
 */
function tokens(view, id, timeline, turns, word) {
  /** @type {{ list: any[], of: number, busy: boolean, failed?: string }} */
  const page = kept(view, `tokens ${timeline}`, () => ({ list: [], of: 1, busy: false }));
  const load = () => {
    page.busy = true;
    get(`tokens/${id}?timeline=${timeline}&from=${page.list.length}`)
      .then((more) => {
        page.list.push(...more.tokens);
        page.of = more.of;
      })
      .catch((error) => {
        page.failed = error.message;
      })
      .finally(() => {
        page.busy = false;
        view.redraw();
      });
  };
  if (!page.list.length && !page.busy && !page.failed && page.of) load();
  if (page.failed) return empty(page.failed);
  const sampled = turns
    .filter((t) => t.timeline === timeline)
    .map((t) => [t.prompt_len, t.prompt_len + t.completion_len]);
  const one = (/** @type {any[]} */ [text, trains, logprob, from], /** @type {number} */ i) => {
    if (trains) {
      const surprise = STEPS.filter((step) => logprob < step).length;
      const said = `probability ${(100 * Math.exp(logprob)).toPrecision(3)} %, log-probability ${figure(logprob)}, policy version v${version(from)}, ${word}`;
      return h("span", { class: `trained s${surprise}`, title: said }, visible(text));
    }
    const isSampled = sampled.some(([begin, end]) => i >= begin && i < end);
    const said = isSampled
      ? "sampled, but not trained: its server did not sign it, a grammar forced it, or it is trained on in another sequence"
      : "given to the model, not trained";
    return h("span", { class: isSampled ? "masked" : "given", title: said }, visible(text));
  };
  const table = (/** @type {any[]} */ [text, trains, logprob, from], /** @type {number} */ i) =>
    h(
      "tr",
      null,
      h("td", null, i),
      h("td", null, visible(text)),
      h("td", null, trains ? word : "masked"),
      h("td", null, trains ? figure(logprob) : "–"),
      h("td", null, trains ? `v${version(from)}` : "–"),
    );
  const asTable = () => {
    view.state.asTable = !view.state.asTable;
    view.redraw();
  };
  return [
    h(
      "p",
      { class: "legend tokens", key: "legend" },
      h("span", { class: "given" }, "given"),
      h("span", { class: "masked" }, "sampled, not trained"),
      h("span", { class: "trained s0" }, `${word}, high probability`),
      h("span", { class: "trained s4" }, `${word}, low probability`),
      h(
        "button",
        { type: "button", class: "small", "aria-pressed": String(!!view.state.asTable), onclick: asTable },
        "As a table",
      ),
    ),
    view.state.asTable
      ? h(
          "table",
          { key: "table", class: "narrow" },
          h(
            "thead",
            null,
            h(
              "tr",
              null,
              ["Position", "Token", "", "Log-probability", "Policy version"].map((name) => h("th", { scope: "col" }, name)),
            ),
          ),
          h("tbody", null, page.list.map(table)),
        )
      : h("p", { class: "tokens", key: "tokens" }, page.list.map(one)),
    page.list.length < page.of &&
      h(
        "button",
        { type: "button", key: "more", disabled: page.busy, onclick: load },
        page.busy ? "Reading …" : `More of ${count(page.of, "token")}`,
      ),
  ];
}

/** White space that would not be seen. @param {string} text */
function visible(text) {
  return text.replaceAll("\n", "⏎\n").replaceAll("\t", "⇥");
}
