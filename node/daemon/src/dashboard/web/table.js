// A table that can be sorted and filtered. Of a long one, only the rows near the screen are elements.

import { h } from "./dom.js";
import { count } from "./format.js";
import { kept } from "./parts.js";

/** @typedef {import("./dom.js").Child} Child */

/** Rows that come and go together. */
const BLOCK = 25;
/** Height of a row that nobody has seen yet, in pixels. */
const ROW_HEIGHT = 36;
/** Rows are there before they are scrolled to. */
const AHEAD = "800px 0px";

/**
 * What a table keeps while its page is open. `near` are the blocks near the screen, `heights` those of blocks that were.
 * @typedef {{
 *   filter: string, sort: number, down: boolean, near: Set<number>, heights: Map<number, number>,
 *   observer: IntersectionObserver,
 * }} State
 */

/**
 * @template Row
 * @typedef {{ title: string, cell: (row: Row) => Child, by?: (row: Row) => string | number, right?: boolean }} Column
 */

/**
 * @template Row
 * @param {import("./parts.js").View} view
 * @param {{
 *   name: string, rows: Row[], key: (row: Row) => string, words?: (row: Row) => string, columns: Column<Row>[],
 * }} table  `words` has the text that the filter searches; without it, the table has no filter
 */
export function table(view, { name, rows, key, words, columns }) {
  const state = kept(view, name, () => begin(view));
  const change = (/** @type {Partial<State>} */ news) => {
    Object.assign(state, news);
    state.heights.clear();
    view.redraw();
  };
  const wanted = state.filter.toLowerCase();
  const shown = words && wanted ? rows.filter((row) => words(row).toLowerCase().includes(wanted)) : rows;
  const by = columns[state.sort]?.by;
  const sorted = by ? order(shown, by, state.down) : shown;
  const cells = (/** @type {Row} */ row) =>
    columns.map((column) =>
      h(
        "td",
        { "data-label": column.title, class: column.right ? "right" : undefined },
        h("div", null, column.cell(row)),
      ),
    );
  const blocks = Array.from({ length: Math.ceil(sorted.length / BLOCK) }, (_, i) => {
    const block = sorted.slice(i * BLOCK, (i + 1) * BLOCK);
    const created = (/** @type {HTMLElement} */ element) => {
      element.dataset.block = String(i);
      state.observer.observe(element);
    };
    const gap = state.heights.get(i) ?? block.length * ROW_HEIGHT;
    return h(
      "tbody",
      { key: i, created },
      state.near.has(i)
        ? block.map((row, n) => h("tr", { key: key(row), "aria-rowindex": i * BLOCK + n + 2 }, cells(row)))
        : h("tr", { key: "gap", "aria-hidden": "true" }, h("td", { colspan: columns.length, height: gap })),
    );
  });
  return [
    words &&
      (rows.length > 10 || state.filter) &&
      h(
        "label",
        { class: "filter", key: `filter ${name}` },
        h("span", null, "Filter"),
        h("input", {
          type: "search",
          value: state.filter,
          oninput: (/** @type {any} */ event) => change({ filter: event.target.value }),
        }),
        h(
          "span",
          { class: "soft", role: "status" },
          `${count(sorted.length, "row")}${wanted ? ` of ${rows.length}` : ""}`,
        ),
      ),
    h(
      "table",
      { key: `table ${name}`, class: "rows", "aria-rowcount": sorted.length + 1 },
      h("caption", { class: "hidden" }, name),
      h("thead", null, h("tr", null, columns.map(heading(state, change)))),
      blocks,
    ),
  ];
}

/** @param {import("./parts.js").View} view @returns {State} */
function begin(view) {
  const near = new Set([0, 1]);
  /** @type {Map<number, number>} */
  const heights = new Map();
  const observer = new IntersectionObserver(
    (seen) => {
      let isNews = false;
      for (const { target, isIntersecting, boundingClientRect } of seen) {
        const i = Number(/** @type {HTMLElement} */ (target).dataset.block);
        // A block that came anew has the place of one that is gone; one with the focus stays.
        if (!target.isConnected || isIntersecting === near.has(i) || target.contains(document.activeElement)) continue;
        if (isIntersecting) near.add(i);
        else near.delete(i);
        if (!isIntersecting) heights.set(i, boundingClientRect.height);
        isNews = true;
      }
      if (isNews) view.redraw();
    },
    { rootMargin: AHEAD },
  );
  return { filter: "", sort: -1, down: false, near, heights, observer };
}

/**
 * @template Row
 * @param {Row[]} rows @param {(row: Row) => string | number} by @param {boolean} down
 */
function order(rows, by, down) {
  const keyed = rows.map((row) => ({ row, by: by(row) }));
  keyed.sort((a, b) => (a.by < b.by ? -1 : a.by > b.by ? 1 : 0) * (down ? -1 : 1));
  return keyed.map(({ row }) => row);
}

/** @param {State} state @param {(news: Partial<State>) => void} change */
function heading(state, change) {
  return (/** @type {Column<any>} */ column, /** @type {number} */ i) => {
    const isSorted = state.sort === i;
    const sorted = isSorted ? (state.down ? "descending" : "ascending") : undefined;
    const arrow = isSorted ? (state.down ? " ↓" : " ↑") : "";
    const sort = () => change({ sort: i, down: isSorted && !state.down });
    return h(
      "th",
      { scope: "col", "aria-sort": sorted, class: column.right ? "right" : undefined },
      column.by ? h("button", { type: "button", onclick: sort }, column.title, arrow) : column.title,
    );
  };
}
