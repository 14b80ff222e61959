// UI components shared by several views.

import { amendPlace, link, place, refresh } from "./api.js";
import { h, update } from "./dom.js";
import { stateWord, t, timeText } from "./words.js";

export const card = (title, ...children) => h("section", h("h2", title), children);
export const badge = (state, count = "") => h(`span.badge.${state}`, `${count} ${stateWord(state)}`.trim());
export const stateOf = (instance) => (instance.suspect ? "suspect" : instance.health);
export const toneOf = (service) =>
  !service.pickable ? "bad" : service.pickable < service.instances ? "warn" : "good";
export const addressOf = ({ host, port }) => (host.includes(":") ? `[${host}]:${port}` : `${host}:${port}`);
export const serviceLink = (service) => h("a", { href: link("service", { service }) }, service);
export const instanceLink = ({ service, id }) => h("a", { href: link("instance", { service, id }) }, id);
export const button = (text, onclick, kind = "") => h(`button.${kind}`, { type: "button", onclick }, text);
export const time = (ms) => h("time", timeText(ms));
export const tile = (title, value, note, tone = "") =>
  h("div.tile", h("small", title), h(`strong.${tone}`, value), h("small", note));

export function picture(width, height, label, ...children) {
  const arrow = h(
    "marker",
    { id: "arrow", viewBox: "0 0 8 8", refX: 8, refY: 4, markerWidth: 7, markerHeight: 7, orient: "auto" },
    h("path", { d: "M0 0L8 4L0 8z" }),
  );
  const style = `max-width: ${width * 1.2}px`;
  return h(
    "svg",
    { viewBox: `0 0 ${width} ${height}`, role: "group", "aria-label": label, style },
    arrow,
    children,
  );
}

export function table(headings, rows, ifEmpty) {
  if (!rows.length) return h("p.soft", ifEmpty);
  const line = (cells) =>
    h(
      "tr",
      cells.map((cell, at) => h("td", { "data-label": headings[at] }, cell)),
    );
  return h(
    headings.length > 3 ? "table.wide" : "table",
    h(
      "thead",
      h(
        "tr",
        headings.map((each) => h("th", each)),
      ),
    ),
    h("tbody", rows.map(line)),
  );
}

/** Creates an input whose value is stored in the URL. */
export function field(name, label, attributes = {}) {
  const oninput = (event) => amendPlace({ [name]: event.target.value, before: "" });
  return h("label", label, h("input", { name, value: place()[name], oninput, ...attributes }));
}

export function choice(name, label, options, chosen = place()[name] ?? "") {
  const oninput = (event) => amendPlace({ [name]: event.target.value });
  const option = ([value, text]) => h("option", { value, selected: value === chosen }, text);
  return h("label", label, h("select", { name, oninput }, options.map(option)));
}

export function filters() {
  const healths = ["passing", "warning", "critical", "draining", "starting"].map((each) => [
    each,
    stateWord(each),
  ]);
  return [
    choice("health", t("Health", "健康状态"), [["", t("any", "全部")], ...healths]),
    field("tag", t("Tag", "标签")),
    field("zone", t("Zone", "可用区")),
    field("meta", t("Metadata", "元数据"), { placeholder: "key=value" }),
  ];
}

export function conditions({ health, tag, zone, meta = "" }) {
  const [, key, value] = meta.match(/(.+?)=(.+)/) ?? [];
  return { health: health || "any", tag, zone, [`meta.${key}`]: value };
}

/**
 * Shows a confirmation dialog that describes the effect of an action.
 * `act` receives the form values and may return a success message.
 */
export function confirm(label, what, effect, act, ...fields) {
  const dialog = document.querySelector("dialog");
  const problem = h("p.bad", { role: "alert" });
  const submit = h("button.primary", { autofocus: !fields.length }, label);
  async function onsubmit(event) {
    event.preventDefault();
    if (submit.ariaDisabled) return;
    submit.ariaDisabled = true;
    try {
      const outcome = await act(Object.fromEntries(new FormData(event.target)));
      dialog.close();
      announce(typeof outcome === "string" ? outcome : t("Done.", "已完成。"));
      refresh();
    } catch (error) {
      update(problem, error.message);
      submit.ariaDisabled = null;
    }
  }
  const buttons = h(
    "div.row",
    submit,
    button(t("Cancel", "取消"), () => dialog.close()),
  );
  dialog.replaceChildren(
    h(
      "form",
      { onsubmit },
      h("h2", { id: "question" }, t(`${label}: ${what}`, `${label}：${what}`)),
      h("p", effect),
      fields,
      problem,
      buttons,
    ),
  );
  dialog.showModal();
}

function announce(text) {
  const note = h("span", text);
  document.querySelector("#done").replaceChildren(note);
  setTimeout(() => note.remove(), 6000);
}
