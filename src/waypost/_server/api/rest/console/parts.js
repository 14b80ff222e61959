// UI components shared by several views.

import { amendPlace, link, place, refresh } from "./api.js";
import { focusKeeper, h, update } from "./dom.js";
import { hasSuccesses, trafficTone } from "./figures.js";
import { problemText, withReason } from "./reasons.js";
import { stateWord, t, timeText, withOriginal } from "./words.js";

export const PAGE_SIZE = 50;

export const card = (title, ...children) => h("section", h("h2", title), children);
export const badge = (state, count = "") => h(`span.badge.${state}`, `${count} ${stateWord(state)}`.trim());
export const stateOf = (instance) => (instance.suspect ? "suspect" : instance.health);
/** Must match `is_pickable` in model/__init__.py. */
export const isUsable = (instance) => ["passing", "warning"].includes(stateOf(instance)) && instance.weight !== 0;
/** Describes why a registered instance is suspect, and the reason for its health. */
export function reasonOf({ silence, heard_ms, why, weight }) {
  const cause = {
    session: t("connection lost or lease expired", "连接断开或租约过期"),
    ttl: t("TTL check expired", "TTL 检查已过期"),
    check: t("agent silent or check cannot connect", "agent 失联或检查无法连接"),
    timeout: t("check timed out", "检查超时"),
    restore: t("restored from a backup", "从备份恢复"),
  }[silence];
  const own = [
    silence && t(`${cause}, no contact since ${timeText(heard_ms)}`, `${cause}，自 ${timeText(heard_ms)} 起失联`),
    weight === 0 && t("gets no calls, because its weight is 0", "权重为 0，因此不接收调用"),
  ];
  return withReason(own.filter(Boolean).join(t("; ", "；")), why);
}
// Starting and draining instances are part of a normal deployment, so they are no reason for a warning.
export function toneOf({ state, cause, pickable, by_health: counts, traffic }) {
  if (state === "absent") return "soft";
  const hasFault = state === "degraded" || counts.warning;
  return !pickable || (cause && cause !== "impaired") ? "bad" : trafficTone(traffic) || (hasFault ? "warn" : "good");
}
/** Returns the reason why a service lacks instances or serves no calls, or "". */
export function causeText({ state, cause, pickable, rejected, faulty, min_instances: minimum }) {
  if (cause === "instance") return t("an instance fails calls", "有实例调用失败");
  if (cause === "impaired" && !faulty?.length) return t("some calls fail", "部分调用失败");
  if (cause === "impaired") return t("an instance is slow or unreliable", "有实例缓慢或不稳定");
  if (cause === "unreachable") return t("cannot connect", "无法连接");
  if (cause === "rejecting") return t("rejects every call", "拒绝所有调用");
  if (cause === "failing") return t("calls fail", "调用失败");
  if (cause === "crashed") return t("The last instance crashed.", "最后一个实例已崩溃。");
  if (cause === "called") return t("Called, but no instances.", "仍有调用，但没有任何实例。");
  if (cause === "declared") return t("Declared, but no instances.", "已声明，但没有任何实例。");
  if (pickable < minimum) return t(`Below its minimum of ${minimum}.`, `低于声明的最少实例数 ${minimum}。`);
  if (pickable - rejected < minimum)
    return t(`Below its minimum of ${minimum} without the rejected version.`, `不计已拒绝的版本，低于声明的最少实例数 ${minimum}。`);
  return state === "degraded" ? t("an instance has failed", "有实例故障") : "";
}
/** Like `toneOf`, but only successful calls can make a service green. */
export const serviceTone = (health) =>
  toneOf(health) === "good" && !hasSuccesses(health.traffic) ? "soft.unmeasured" : toneOf(health);
export const addressOf = ({ host, port }) => (host.includes(":") ? `[${host}]:${port}` : `${host}:${port}`);
export const serviceLink = (name) => h("a", { href: link("service", { service: name }) }, name);
export const instanceLink = ({ service, id }) => h("a.id", { href: link("instance", { service, id }), title: id }, id);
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

const WORD = /([^\s\p{Script=Han}\u3000-\u303f\uff00-\uffef]+)/u; // Chinese text wraps without spaces.
// A long word may break. A medium one may not, so a phone has no room for it beside other columns.
const kindOf = (word) => (word.length > 24 ? "long" : word.length > 12 ? "medium" : /.[-?]./.test(word) && "word");

/**
 * Marks the words in a cell that may break, and the names that must not break at a hyphen.
 * CSS cannot tell them apart: if every word may break, one long value squeezes all other columns.
 */
function markWords(element) {
  for (const node of [...element.childNodes]) {
    if (node instanceof HTMLElement && !node.matches("time, .badge, button, select, textarea")) markWords(node);
    if (!(node instanceof Text)) continue;
    const parts = node.data.split(WORD).map((part, at) => (at % 2 && kindOf(part) ? h(`span.${kindOf(part)}`, part) : part));
    if (parts.some((each) => each instanceof Node)) node.replaceWith(...parts);
  }
  return element;
}

/**
 * Creates a table. A heading is a text, or { text, kind, order }. The kinds are CSS classes, such as
 * "number" and "optional", joined by dots. A phone omits the optional columns, and stacks the cells of a
 * table with many columns or long words. A heading with an `order` sorts the table.
 */
export function table(headings, rows, ifEmpty) {
  if (!rows.length) return h("p.soft", ifEmpty);
  const columns = headings.map((each) => ({ kind: "", ...(typeof each === "string" ? { text: each } : each) }));
  const heading = ({ text, kind, order }) => {
    if (order === undefined) return h(`th.${kind}`, text);
    const isChosen = order === (place().order ?? "");
    const sort = button(text, () => amendPlace({ order, offset: "" }));
    return h(`th.${kind}`, { "aria-sort": isChosen && (order === "name" ? "ascending" : "descending") }, sort);
  };
  const cell = (content, at) => markWords(h(`td.${columns[at].kind}`, { "data-label": columns[at].text }, content));
  const onPhone = columns.filter((each) => !each.kind.includes("optional"));
  const isStacked = onPhone.length > (columns.some((each) => each.kind) ? 5 : 3);
  return h(
    isStacked ? "table.wide" : "table",
    h("thead", h("tr", columns.map(heading))),
    h(
      "tbody",
      rows.map((cells) => h("tr", cells.map(cell))),
    ),
  );
}

// A disabled button would lose the focus, so it is only marked as disabled.
const pageButton = (text, isPossible, changes) =>
  h("button", { type: "button", "aria-disabled": !isPossible, onclick: () => isPossible && amendPlace(changes) }, text);

/** Creates the buttons that page through `total` rows. The URL parameter `name` holds the offset. */
export function pager(name, total, size = PAGE_SIZE) {
  const offset = Number(place()[name]) || 0;
  // The list may have shrunk since the user chose the page.
  if (offset && offset >= total) amendPlace({ [name]: Math.max(0, Math.ceil(total / size) - 1) * size || "" });
  const range = `${offset + 1}–${Math.min(total, offset + size)}`;
  return (
    total > size &&
    h(
      "div.row.pager",
      h("span.soft", t(`${range} of ${total}`, `第 ${range} 项，共 ${total} 项`)),
      pageButton(t("Previous", "上一页"), offset > 0, { [name]: Math.max(0, offset - size) || "" }),
      pageButton(t("Next", "下一页"), offset + size < total, { [name]: offset + size }),
    )
  );
}

/** Returns the current page of a complete list, and its pager. */
export function paged(items, name = "offset", size = PAGE_SIZE) {
  const offset = Number(place()[name]) || 0;
  return [items.slice(offset, offset + size), pager(name, items.length, size)];
}

/**
 * Creates the buttons that page through a list of unknown length. `next` is empty on the last page.
 * `cursor` is the one that fetched the page, because the user may have left that page during the request.
 * The URL parameter `name` holds the cursor, and `name`.back holds those of the earlier pages.
 */
export function cursorPager(name, cursor, next, [back, forward] = [t("Previous", "上一页"), t("Next", "下一页")], reset = {}) {
  const earlier = cursor ? new URLSearchParams(place()[`${name}.back`]).getAll("c") : [];
  const pageAt = (cursors) => ({
    [name]: cursors.at(-1),
    [`${name}.back`]: String(new URLSearchParams(cursors.slice(0, -1).map((each) => ["c", each]))),
    ...reset,
  });
  return (
    Boolean(cursor || next) &&
    h(
      "div.row.pager",
      pageButton(back, Boolean(cursor), pageAt(earlier)),
      pageButton(forward, Boolean(next), pageAt(cursor ? [...earlier, cursor, next] : [next])),
    )
  );
}

/** Returns the problem that the banner shows, if any. A problem of clients does not concern every reader. */
export const registryFault = ({ problems }) =>
  problems.find(({ scope, severity }) => severity !== "warning" && scope === "registry");

/** Lists problems, except the one that the banner shows for `status`. */
export function problemList(problems, status) {
  const inBanner = status.unready_reason || registryFault(status)?.message;
  const line = ({ kind, severity, message, service, command }) =>
    h(
      `p.verdict.${severity === "warning" ? "warn" : "bad"}`,
      { "data-kind": kind },
      problemText({ kind, service, message }),
      " ",
      service
        ? service !== place().service && h("a", { href: link("service", { service }) }, t(`Open ${service}`, `查看 ${service}`))
        : command && h("code", command),
    );
  const listed = problems.filter(({ message }) => message !== inBanner);
  return listed.length > 0 && h("div.problems", listed.map(line));
}

const FIRST_PAGE = { offset: "", before: "", after: "", part: "" };

/** Creates an input whose value is stored in the URL, without the spaces around it. */
export function field(name, label, attributes = {}) {
  const oninput = (event) => amendPlace({ [name]: event.target.value.trim(), ...FIRST_PAGE });
  return h("label", label, h("input", { name, value: place()[name], oninput, ...attributes }));
}

/** Creates an input for a local time. The URL has it in UTC, so that a link opens the same moment everywhere. */
export function timeField(name, label) {
  const moment = new Date(place()[name]);
  const value = new Date(moment - moment.getTimezoneOffset() * 60000).toJSON()?.slice(0, 19);
  const oninput = (event) => amendPlace({ [name]: new Date(event.target.value).toJSON(), ...FIRST_PAGE });
  return field(name, label, { type: "datetime-local", step: 1, value, oninput });
}

export function choice(name, label, options, chosen = place()[name] ?? "") {
  const oninput = (event) => amendPlace({ [name]: event.target.value, ...FIRST_PAGE });
  const option = ([value, text]) => h("option", { value, selected: value === chosen }, text);
  return h("label", label, h("select", { name, oninput }, options.map(option)));
}

const META_FILTER = /^(.+?)\s*=\s*(.+)/;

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
    place().meta &&
      !META_FILTER.test(place().meta) &&
      h("small.warn", { role: "status" }, t("Metadata is not applied. Write it as key=value.", "元数据筛选未生效，请写成 key=value。")),
  ];
}

export function conditions({ health, tag, zone, meta = "" }) {
  const [, key, value] = meta.match(META_FILTER) ?? [];
  return { health: health || "any", tag, zone, [`meta.${key}`]: value };
}

/**
 * Shows a confirmation dialog that describes the effect of an action.
 * `act` receives the form values and may return a success message.
 * The dialog closes when the user leaves the page, so that it cannot act on another page's subject.
 */
export function confirm(label, what, effect, act, ...fields) {
  const dialog = document.querySelector("dialog");
  const question = t(`${label}: ${what}`, `${label}：${what}`);
  const problem = h("p.bad", { role: "alert" });
  const submit = h("button.primary", { autofocus: !fields.length }, label);
  async function onsubmit(event) {
    event.preventDefault();
    if (submit.ariaDisabled) return;
    submit.ariaDisabled = true;
    // The user may close this dialog, or open another one, before the response arrives.
    const isShown = () => dialog.open && submit.isConnected;
    try {
      const outcome = await act(Object.fromEntries(new FormData(event.target)));
      if (isShown()) dialog.close();
      announce(typeof outcome === "string" ? outcome : t("Done.", "已完成。"));
      refresh();
    } catch (error) {
      if (isShown()) update(problem, pointAt(event.target, error));
      else announce(withOriginal(question, error.message, ". "));
      submit.ariaDisabled = null;
    }
  }
  const buttons = h(
    "div.row",
    submit,
    button(t("Cancel", "取消"), () => dialog.close()),
  );
  // A refresh may remove the button to which the browser would return the focus.
  if (!dialog.open) dialog.onclose = focusKeeper();
  dialog.replaceChildren(
    h(
      "form",
      { onsubmit },
      h("h2", { id: "question" }, question),
      h("p", effect),
      fields,
      problem,
      buttons,
    ),
  );
  dialog.showModal();
}

/** Focuses the input that an error is about, and returns the message with that input's label for the field's name. */
function pointAt(form, { message, field = "" }) {
  const input = form.elements.namedItem(field.replace(/\[.*/, ""));
  const label = input?.labels?.[0]?.firstChild;
  if (!(label instanceof Text)) return message;
  input.closest("details")?.setAttribute("open", "");
  input.focus();
  return message.replace(`'${field}'`, () => `"${label.data}"`);
}

addEventListener("hashchange", () => document.querySelector("dialog").close());

function announce(text) {
  const note = h("span", text);
  document.querySelector("#done").replaceChildren(note);
  setTimeout(() => note.remove(), 6000);
}
