// The cards of a service's versions, its split and its rollout, with their controls.

import { get, inPath, may, send } from "./api.js";
import { figureCells, figureHeadings, latencyText, percentText, sourcesText } from "./figures.js";
import { h } from "./dom.js";
import { badge, button, confirm, table } from "./parts.js";
import { durationText, t } from "./words.js";

const pathOf = (service, collection) => `api/v1/${collection}/${inPath(service)}`;
export const isActive = (rollout) => ["running", "paused"].includes(rollout?.state);
export const versionText = (version) => version || t("(no version)", "（无版本）");
const shareText = (percent) => `${Number(percent.toFixed(2))}%`;

export const splitText = ({ shares, rollout }) =>
  Object.entries(shares)
    .map(([version, share]) => `${versionText(version)} = ${shareText(share)}`)
    .join(", ") || (rollout ? t("no split", "未设置分流") : t("split removed", "已取消分流"));

/** `versions` lists { name, tone, usable, instances, figures } for each version. */
export function splitCard(split, versions) {
  const shares = new Map(Object.entries(split.shares));
  const hasShares = [...shares.values()].some(Boolean);
  const listed = versions.filter((each) => each.instances || each.figures || shares.has(each.name));
  const row = ({ name, tone, usable, instances, figures }) => [
    [h(`span.dot.${tone}`), versionText(name)],
    h(`span.${!usable && shares.get(name) ? "bad" : ""}`, `${usable} / ${instances}`),
    hasShares || shares.has(name) ? shareText(shares.get(name) ?? 0) : "–",
    ...figureCells(figures),
  ];
  const headings = [
    t("Version", "版本"),
    { text: t("Usable", "可用实例"), kind: "number" },
    { text: t("Split", "分流"), kind: "number" },
    ...figureHeadings(),
  ];
  const shared = listed.filter((each) => shares.get(each.name));
  const mayEdit = may.operate(split.service) && !isActive(split.rollout);
  return h(
    "section.split",
    h(
      "div.row.filters",
      h("h2", t("Versions and split", "版本与分流")),
      mayEdit && button(t("Start rollout", "开始发布"), () => start(split, listed)),
      mayEdit && button(t("Set split", "设置分流"), () => edit(split, listed)),
      mayEdit && shares.size > 0 && button(t("Remove split", "取消分流"), () => remove(split)),
    ),
    hasShares &&
      h(
        "div.bar",
        shared.map(({ name, tone }) => h(`span.${tone}`, { style: `flex: ${shares.get(name)}` })),
      ),
    table(headings, listed.map(row), t("No instances.", "没有实例。")),
    !shares.size &&
      h("small", t("There is no split, so calls go to the instances of all versions.", "未设置分流，调用会发往所有版本的实例。")),
    shares.size > 0 &&
      !hasShares &&
      h("small", t("Calls go to the instances of all versions except those with 0%.", "调用会发往份额为 0% 之外的所有版本的实例。")),
    shared.some((each) => !each.usable) &&
      h("p.warn", t("The share of a version without usable instances goes to the others.", "没有可用实例的版本，其份额会转给其他版本。")),
    split.allows_pinning &&
      h("small", t("The header waypost-version can select a version.", "可通过请求头 waypost-version 指定版本。")),
  );
}

function edit({ service, shares, allows_pinning }, versions) {
  const current = new Map(Object.entries(shares));
  const input = ({ name }, at) =>
    h(
      "label",
      t(`Share of ${versionText(name)} (%)`, `${versionText(name)} 的份额（%）`),
      h("input", { name: `share-${at}`, type: "number", min: 0, max: 100, step: "any", value: current.get(name) }),
    );
  const save = (form) => {
    const entered = versions.map(({ name }, at) => [name, Number(form[`share-${at}`])]);
    return send("PUT", pathOf(service, "splits"), {
      shares: Object.fromEntries(entered.filter(([, share]) => share > 0)),
      allows_pinning: Boolean(form.pinning),
    });
  };
  confirm(
    t("Set split", "设置分流"),
    service,
    t(
      "Each version receives its share of the calls, regardless of its number of instances. The shares must add up to 100.",
      "每个版本按份额接收调用，与实例数量无关。份额之和必须为 100。",
    ),
    save,
    versions.map(input),
    h(
      "label.check",
      h("input", { name: "pinning", type: "checkbox", checked: allows_pinning }),
      t("Let the header waypost-version select a version", "允许通过请求头 waypost-version 指定版本"),
    ),
  );
}

const remove = ({ service }) =>
  confirm(
    t("Remove split", "取消分流"),
    service,
    t(
      "Calls will go to the instances of all versions, including a version that has no share now.",
      "调用将发往所有版本的实例，包括目前没有份额的版本。",
    ),
    () => send("DELETE", pathOf(service, "splits")),
  );

function start({ service }, versions) {
  const names = versions.map((each) => each.name).filter(Boolean);
  const field = (text, attributes) => h("label", text, h("input", { required: true, ...attributes }));
  confirm(
    t("Start rollout", "开始发布"),
    service,
    t(
      "The version's share grows step by step. If it fails more often or is slower than the old version, the registry rolls back.",
      "该版本的份额会逐步增加。如果它比旧版本错误更多或更慢，注册中心会自动回滚。",
    ),
    (form) =>
      send("PUT", pathOf(service, "rollouts"), {
        version: form.version.trim(),
        steps: form.steps.split(/[, ]+/).filter(Boolean).map(Number),
        hold_ms: Math.round(form.hold * 1000),
      }),
    field(t("New version", "新版本"), { name: "version", value: names.length > 1 && names.at(-1) }),
    field(t("Steps (%)", "各步份额（%）"), { name: "steps", value: "1, 10, 50, 100", pattern: "[0-9., ]+" }),
    field(t("Hold each step for (seconds)", "每步保持（秒）"), { name: "hold", type: "number", min: 0, value: 120 }),
  );
}

/** Returns the card of the latest rollout, or null if there is none. */
export async function rolloutCard({ service, rollout }) {
  if (!rollout) return null;
  // The live status needs a quorum. Without one, the stored rollout still has the state and the step.
  const live =
    isActive(rollout) &&
    (await get(`rollouts/${inPath(service)}`, {}, 1500).catch((error) => ({
      waiting: `${t("The live status is unavailable.", "无法获取实时状态。")} ${error.message}`,
    })));
  const status = { ...rollout, ...live };
  const { version, state, why, waiting } = status;
  return h(
    "section.rollout",
    h("div.row.filters", h("h2", t(`Rollout of ${version} `, `发布 ${version} `), badge(state)), controls(service, status)),
    h(
      "ol.steps",
      status.steps.map((share, at) => step(status, share, at)),
    ),
    (why || waiting) && h(`p.verdict.${why ? state : "soft"}`, why || waiting),
    status.new && comparison(status),
  );
}

function step({ state, step: current, hold_ms, hold_left_ms = hold_ms }, share, at) {
  const isCurrent = at === current && state !== "completed";
  const isRunning = isCurrent && state === "running";
  const done = at > current ? 0 : isRunning && hold_ms ? 1 - hold_left_ms / hold_ms : 1;
  const left = durationText(hold_left_ms / 1000);
  return h(
    "li",
    { "aria-current": isCurrent && "step" },
    h("div.bar.track", done > 0 && h(`span.${isCurrent ? state : "good"}`, { style: `width: ${100 * done}%` })),
    shareText(share),
    isRunning && hold_left_ms > 0 && h("span.soft", t(` · ${left} left`, ` · 剩余 ${left}`)),
  );
}

function comparison({ version, baseline, new: fresh, old }) {
  const row = (name, { requests, errors, p50_ms, p90_ms, ...origin }) => [
    name,
    requests,
    requests ? percentText(errors / requests) : "–",
    ...[p50_ms, p90_ms].map((ms) => (ms === null ? "–" : latencyText(ms))),
    h("span.soft", sourcesText(origin)),
  ];
  const numbers = [t("Calls", "调用数"), t("Errors", "错误率"), "p50", "p90"].map((text) => ({ text, kind: "number" }));
  return table(
    [t("During this step", "本步骤期间"), ...numbers, { text: t("Sources", "数据来源"), kind: "optional" }],
    [
      row(`${Object.keys(baseline).map(versionText).join(", ")} ${t("(old)", "（旧）")}`, old),
      row(`${version} ${t("(new)", "（新）")}`, fresh),
    ],
  );
}

function controls(service, { state, version, disputed_by }) {
  if (!may.operate(service) || !isActive({ state })) return null;
  const action = (name, label, effect) =>
    button(label, () =>
      confirm(label, `${service} ${version}`, effect, () => send("POST", pathOf(service, "rollouts"), { action: name })),
    );
  const resumes = disputed_by
    ? t(`The rollout continues, and ignores the reports of ${disputed_by}.`, `发布将继续，并忽略 ${disputed_by} 的上报。`)
    : t("The rollout continues at its current step.", "发布将从当前步骤继续。");
  return [
    state === "paused"
      ? action("resume", t("Resume", "继续"), resumes)
      : action(
          "pause",
          t("Pause", "暂停"),
          t("The shares stay as they are. A bad version is still rolled back.", "份额保持不变。有问题的版本仍会被回滚。"),
        ),
    action("abort", t("Abort", "中止"), t("All calls return to the old versions.", "所有调用将回到旧版本。")),
  ];
}
