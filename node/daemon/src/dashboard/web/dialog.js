// Actions, each behind a question that says what it does.

import { h, render } from "./dom.js";
import { prose } from "./parts.js";
import { post } from "./session.js";
import { refresh } from "./watch.js";

/**
 * Asks, acts, and says how it went.
 * @param {{ title: string, effect: string, button: string, path: string, body: unknown, done: string, fields?: Field[] }} action
 * @typedef {{ name: string, label: string, options: [string, string][] }} Field
 */
export function confirm(action) {
  const dialog = document.createElement("dialog");
  dialog.setAttribute("aria-labelledby", "dialog-title");
  document.body.append(dialog);
  const opener = document.activeElement;
  dialog.addEventListener("close", () => {
    dialog.remove();
    if (opener instanceof HTMLElement) opener.focus();
  });
  /** @type {Record<string, string>} */
  const chosen = Object.fromEntries((action.fields ?? []).map((field) => [field.name, field.options[0][0]]));
  /** @type {{ busy?: boolean, failed?: string, done?: boolean }} */
  let state = {};
  const act = async () => {
    state = { busy: true };
    show();
    try {
      const body = typeof action.body === "function" ? action.body(chosen) : action.body;
      await post(`data/${action.path}`, body);
      // Else the buttons behind the dialog would still be those of before, and act on the wrong thing.
      await refresh();
      state = { done: true };
    } catch (error) {
      state = { failed: error instanceof Error ? error.message : String(error) };
    }
    show();
  };
  const close = () => dialog.close();
  function show() {
    const { busy, failed, done } = state;
    const fields = (action.fields ?? []).map((field) =>
      h(
        "label",
        { class: "field" },
        field.label,
        h(
          "select",
          { onchange: (/** @type {any} */ event) => (chosen[field.name] = event.target.value) },
          field.options.map(([value, text]) => h("option", { value }, text)),
        ),
      ),
    );
    render(dialog, [
      h("h2", { id: "dialog-title" }, action.title),
      done
        ? h("p", { key: "done", role: "status" }, `✓ ${action.done}`)
        : h("p", { key: "effect" }, prose(action.effect)),
      ...(done ? [] : fields),
      ...(failed ? [h("p", { key: "failed", role: "alert", class: "bad" }, `✕ The node refused: ${failed}`)] : []),
      h(
        "div",
        { class: "buttons", key: "buttons" },
        done
          ? h("button", { type: "button", key: "close", onclick: close }, "Close")
          : [
              h("button", { type: "button", key: "cancel", onclick: close }, "Cancel"),
              h(
                "button",
                { type: "button", key: "act", class: "strong", disabled: busy, onclick: act },
                busy ? "Asking the node …" : action.button,
              ),
            ],
      ),
    ]);
  }
  show();
  dialog.showModal();
}
