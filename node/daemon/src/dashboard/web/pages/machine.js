// What do I give, and did it count?

import { confirm } from "../dialog.js";
import { h } from "../dom.js";
import { sentence } from "../facts.js";
import { bytes, clock, count, figure } from "../format.js";
import { bar, empty, facts, headline, kept, section } from "../parts.js";
import { get } from "../session.js";
import { asVolunteer, credit } from "./volunteers.js";

export const machine = { title: "My machine", paths: () => ["status", "pause", "drain"], view };

/** @param {import("../parts.js").View} view */
function view(view) {
  const status = view.told("status");
  if (!status) return [empty("The node does not report its status.")];
  const { paused, ending } = view.told("pause") ?? {};
  const drain = view.told("drain") ?? {};
  const text = drain.done
    ? "This node may be stopped: nothing depends on it any more."
    : drain.draining
      ? "This node is handing its data over to other nodes before it leaves."
      : paused
        ? `This machine is paused${paused.until ? ` until ${clock(paused.until)}` : ""}.`
        : "This machine works for the mesh.";
  const { pause_reasons, sensor_warnings, stays_awake, traffic } = status.machine;
  const reasons = pause_reasons.map((/** @type {{ text: string }} */ reason) => reason.text);
  const waits = [...reasons, ...sensor_warnings, ...(ending ?? []), ...(drain.draining ? drain.waits : [])];
  const { device, store } = status;
  const used = store.size_bytes;
  const whole = used + (store.headroom_bytes ?? 0);
  const speed = (/** @type {number | null} */ value, /** @type {string} */ unit) =>
    value ? `${figure(value / 1e9)} ${unit}` : "not measured";
  return [
    headline({ tone: paused || drain.draining ? "calm" : "good", text }),
    waits.length > 0 &&
      h(
        "ul",
        { class: "plain", key: "waits" },
        waits.map((wait) => h("li", { key: wait }, sentence(wait))),
      ),
    view.session.may_act && actions(paused, drain),
    section(
      "What it contributes",
      facts([
        ["Name", status.names[status.node] ?? "none; --name sets one"],
        ["Device", device.name],
        ["Memory", bytes(device.memory_bytes)],
        ["Speed", `${speed(device.flops_per_s, "GFLOP/s")}, ${speed(device.bandwidth_bytes_per_s, "GB/s")}`],
        ["Disk", [bar(used, whole, "disk in use"), ` ${bytes(used)} used, ${bytes(store.headroom_bytes)} left`]],
        ["Serves", status.serving.map((/** @type {any} */ s) => s.model).join(", ") || "no model"],
        ["Relays for", status.relays ? count(status.relays.members.length, "node") : "nobody"],
        ["Traffic in 30 days", usedTraffic(traffic)],
        ["Keeps the machine awake", stays_awake ? "yes" : "no"],
      ]),
    ),
    credit(view, status.machine.credit),
    section("Was its work used?", facts(counted(view, status))),
    ...asVolunteer(status),
  ];
}

/** @param {{ bytes: number, limit_bytes: number | null }} traffic @returns {import("../dom.js").Child} */
function usedTraffic({ bytes: used, limit_bytes: limit }) {
  if (limit === null) return `${bytes(used)}, no limit`;
  return [bar(Math.min(used, limit), limit, "traffic used"), ` ${bytes(used)} of ${bytes(limit)}`];
}

/** How long what the work came to is worth showing. */
const KNOWN_MS = 30_000;

/** What this node's work came to. @param {import("../parts.js").View} view @param {any} status @returns {[string, import("../dom.js").Child][]} */
function counted(view, { agents, client }) {
  /** @type {{ at: number, work?: any, failed?: string }} */
  const own = kept(view, "own", () => ({ at: 0 }));
  if (view.now - own.at > KNOWN_MS) {
    own.at = view.now;
    get("data/own")
      .then((work) => Object.assign(own, { work, failed: undefined }))
      .catch((error) => Object.assign(own, { failed: error.message }))
      .finally(view.redraw);
  }
  const { work, failed } = own;
  if (!work) return [["Work", failed ?? "Asking …"]];
  const of = work.is_sample ? `a sample of ${work.episodes}` : count(work.episodes, "episode");
  const trained = work.trained === null ? "not known: no node with the model's training log responds" : `${work.trained} of them`;
  const hasRun = agents || work.episodes > 0;
  return [
    ["Episodes stored on the mesh", hasRun && of],
    ["Trained on", hasRun && trained],
    [
      "Under way",
      agents
        ? `${agents.running} running, ${agents.ending} ended and waiting to be stored`
        : "no episodes: this node runs no agents",
    ],
    ["Sampled since its models were loaded", count(work.tokens ?? 0, "token")],
    ["Completions requested here", client.generations],
  ];
}

/** @param {any} paused @param {any} drain */
function actions(paused, drain) {
  const pause = () =>
    confirm({
      title: "Pause this machine?",
      effect:
        "Agents, inference and training stop here within seconds, and other nodes take them over. The node keeps its replicas and remains a member, even across a restart.",
      button: "Pause",
      path: "pause",
      body: (/** @type {any} */ chosen) => (chosen.length === "0" ? {} : { for_ms: Number(chosen.length) }),
      fields: [
        {
          name: "length",
          label: "For",
          options: [
            ["3600000", "1 hour"],
            ["14400000", "4 hours"],
            ["28800000", "8 hours"],
            ["0", "until I resume it"],
          ],
        },
      ],
      done: "The machine is paused.",
    });
  const resume = () =>
    confirm({
      title: "Resume?",
      effect: "This machine works for the mesh again, unless it has reached its traffic limit.",
      button: "Resume",
      path: "resume",
      body: {},
      done: "The machine has resumed.",
    });
  const leave = () =>
    confirm({
      title: "Drain this node?",
      effect:
        "It accepts no new work, and hands its replicas, its votes and its leadership to other nodes. The dashboard shows when it is safe to stop. Only a restart ends a drain.",
      button: "Drain",
      path: "drain",
      body: {},
      done: "The drain has begun.",
    });
  return h(
    "p",
    { class: "buttons", key: "actions" },
    paused
      ? h("button", { type: "button", key: "resume", onclick: resume }, "Resume")
      : h("button", { type: "button", key: "pause", onclick: pause }, "Pause"),
    !drain.draining && h("button", { type: "button", key: "drain", onclick: leave }, "Drain"),
  );
}
