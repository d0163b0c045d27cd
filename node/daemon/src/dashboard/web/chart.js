// Curves by uPlot (MIT), in the page's colours.

import { h } from "./dom.js";
import { figure } from "./format.js";
import { BASE } from "./session.js";

/**
 * @typedef {(number | null)[]} Values
 * @typedef {{ label: string, values: Values, exact?: Values, dots?: boolean, low?: Values, high?: Values }} Curve  `exact` has each step's own value, if `values` are moving means
 * @typedef {{ name: string, x: number[], curves: Curve[], height?: number, min?: number, max?: number }} Drawing
 */

/** Every chart on the page, to draw it anew in the other theme's colours. @type {Set<() => unknown>} */
const drawn = new Set();
matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => {
  for (const draw of drawn) draw();
});

/** The number of colours for curves in `style.css`. */
const COLOURS = 8;
/** Lines that are told apart without colours, too. */
const DASHES = [[], [6, 4], [2, 3], [10, 3, 2, 3], [14, 4]];

/** uPlot, once a chart is drawn. @type {Promise<unknown> | undefined} */
let library;

function load() {
  library ??= new Promise((loaded) => {
    const script = document.createElement("script");
    script.src = `${BASE}vendor/uPlot.iife.min.js`;
    script.onload = loaded;
    // The next drawing tries again.
    script.onerror = () => {
      library = undefined;
    };
    document.head.append(script);
  });
  return library;
}

/** A chart; its curves differ in colour and in dashes. @param {Drawing} drawing */
export function chart(drawing) {
  return h("div", {
    class: "chart",
    key: `chart ${drawing.name}`,
    role: "img",
    "aria-label": told(drawing),
    own: {
      create,
      update: (/** @type {Element} */ element) => element.dispatchEvent(new CustomEvent("draw", { detail: drawing })),
    },
  });
}

/** Draws into `element` whatever its `draw` events bring. @param {HTMLElement} element */
function create(element) {
  /** @type {any} */
  let plot = null;
  /** @type {Drawing | null} */
  let shown = null;
  const draw = async () => {
    await load();
    plot?.destroy();
    plot = shown && new /** @type {any} */ (globalThis).uPlot(options(shown, element, () => shown), data(shown), element);
  };
  const shape = (/** @type {Drawing | null} */ drawing) => drawing?.curves.map((curve) => curve.label).join("\n");
  element.addEventListener("draw", (event) => {
    const next = /** @type {CustomEvent<Drawing>} */ (event).detail;
    const same = plot && shape(next) === shape(shown);
    shown = next;
    if (!same) return void draw();
    const { min, max } = plot.scales.x;
    const isZoomed = min > plot.data[0][0] || max < plot.data[0].at(-1);
    plot.setData(data(next), !isZoomed);
    if (isZoomed) plot.redraw();
  });
  drawn.add(draw);
  const resized = new ResizeObserver(() => {
    if (!element.isConnected) {
      resized.disconnect();
      drawn.delete(draw);
    } else if (plot && plot.width !== element.clientWidth && element.clientWidth > 0) {
      plot.setSize({ width: element.clientWidth, height: plot.height });
    }
  });
  resized.observe(element);
}

/** The chart for who does not see it. @param {Drawing} drawing */
function told({ name, x, curves }) {
  const last = (/** @type {Curve} */ curve) => {
    const values = curve.values.filter((value) => value !== null);
    return `${curve.label} ${figure(values[0])} to ${figure(values[values.length - 1])}`;
  };
  return `${name}, ${x.length} points: ${curves.map(last).join("; ")}`;
}

/** @param {Drawing} drawing */
function data({ x, curves }) {
  return [x, ...curves.flatMap((curve) => (curve.low ? [curve.low, curve.high, curve.values] : [curve.values]))];
}

/**
 * A series' value under the cursor; without a cursor its newest.
 * @param {() => Values | undefined} exact
 * @returns {(plot: any, value: unknown, series: number, at: number | null) => string}
 */
function legend(exact) {
  return (plot, _value, series, at) => {
    /** @type {Values} */
    const values = plot.data[series];
    const index = at ?? values.findLastIndex((value) => value !== null);
    const drawn = values[index] ?? null;
    if (drawn === null) return "–";
    const own = figure(exact()?.[index] ?? drawn);
    return own === figure(drawn) ? own : `${own} (moving mean ${figure(drawn)})`;
  };
}

/** @param {Drawing} drawing @param {HTMLElement} element @param {() => Drawing | null} current the drawing with the newest data */
function options({ curves, height }, element, current) {
  const style = getComputedStyle(element);
  const colour = (/** @type {string} */ name) => style.getPropertyValue(`--${name}`).trim();
  const font = `12px ${style.fontFamily}`;
  const axis = { stroke: colour("soft"), font, grid: { stroke: colour("line"), width: 1 }, ticks: { show: false } };
  /** @type {any[]} */
  const series = [{ label: "Step", value: legend(() => undefined) }];
  /** @type {any[]} */
  const bands = [];
  curves.forEach((curve, i) => {
    const stroke = colour(`curve-${i % COLOURS}`);
    if (curve.low) {
      const edge = { stroke: "transparent", spanGaps: true, points: { show: false }, class: "edge" };
      series.push({ label: "from", ...edge }, { label: "to", ...edge });
      bands.push({ series: [series.length - 1, series.length - 2], fill: colour(`band-${i % COLOURS}`) });
    }
    series.push({
      label: curve.label,
      stroke: curve.dots ? "transparent" : stroke,
      width: 2,
      dash: DASHES[i % DASHES.length],
      spanGaps: true,
      points: { show: !!curve.dots, size: 9, fill: stroke, stroke },
      value: legend(() => current()?.curves[i]?.exact),
    });
  });
  const range = (/** @type {any} */ _plot, /** @type {number} */ low, /** @type {number} */ high) => {
    const { min, max } = current() ?? {};
    const from = Math.min(min ?? low, low ?? 0);
    const to = Math.max(max ?? high, high ?? 1);
    const room = (to - from) * 0.05 || Math.abs(to) * 0.1 || 1;
    return [from - room, to + room];
  };
  return {
    width: Math.max(200, element.clientWidth),
    height: height ?? 240,
    series,
    bands,
    axes: [
      { ...axis, size: 28, incrs: [1, 2, 5, 10, 20, 50, 100, 200, 500, 1000, 2000, 5000] },
      { ...axis, size: 52, values: (/** @type {any} */ _plot, /** @type {number[]} */ all) => all.map(figure) },
    ],
    scales: { x: { time: false }, y: { range } },
    cursor: { drag: { x: true, y: false }, points: { size: 7 } },
  };
}
