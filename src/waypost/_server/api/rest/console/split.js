// The cards of a service's versions, its split and its rollout, with their controls.

import { get, inPath, may, send } from "./api.js";
import { figureCells, figureHeadings, latencyText, percentText, sourcesText } from "./figures.js";
import { h } from "./dom.js";
import { badge, button, confirm, table } from "./parts.js";
import { durationText, t } from "./words.js";

const LAST_HELD_SHARE = 95; // As in rollout_plan.py.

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
  );
}

function edit({ service, shares }, versions) {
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
  const field = (text, name, attributes) => h("label", text, h("input", { name, ...attributes }));
  // An empty field is not sent, so its placeholder only shows the default of the node.
  const number = (text, name, placeholder, step = "any") => field(text, name, { type: "number", min: 0, step, placeholder });
  const list = (text) => text.split(/[, ]+/).filter(Boolean);
  const parse = ([name, text]) => {
    if (name.endsWith("_ms")) return [name, Math.round(text * 1000)];
    const parsers = { version: (each) => each.trim(), steps: (each) => list(each).map(Number), witnesses: list, on_failure: String };
    return [name, (parsers[name] ?? Number)(text)];
  };
  const bodyOf = (form) => Object.fromEntries(Object.entries(form).filter(([, text]) => text).map(parse));
  confirm(
    t("Start rollout", "开始发布"),
    service,
    t(
      "The version's share grows step by step, as soon as it has enough instances. If it is worse than the old version, or its calls are not measured, the registry rolls back.",
      "该版本的实例足够后，其份额会逐步增加。如果它比旧版本差，或其调用无法测量，注册中心会自动回滚。",
    ),
    (form) => send("PUT", pathOf(service, "rollouts"), bodyOf(form)),
    field(t("New version", "新版本"), "version", { required: true, value: names.length > 1 && names.at(-1) }),
    h(
      "div.fields",
      field(t("Steps (%)", "各步份额（%）"), "steps", { placeholder: "1, 10, 50, 100", pattern: "[0-9., ]+" }),
      number(t("Hold each step (seconds)", "每步保持（秒）"), "hold_ms", 120),
    ),
    h(
      "details",
      h("summary", t("More options", "更多选项")),
      h(
        "div.fields",
        number(t("Allowed error increase (points)", "允许的错误率增幅（百分点）"), "max_error_increase", 0.1),
        number(t("Allowed slowdown (factor)", "允许的延迟倍数"), "max_slowdown", 1.25),
        number(t("Instances needed for 100%", "100% 所需实例数"), "instances", t("as the old version", "与旧版本相同"), 1),
        number(t("Warm-up (seconds)", "预热（秒）"), "warm_up_ms", 0),
        number(t("Stall timeout (seconds)", "停滞超时（秒）"), "stall_timeout_ms", 50),
        number(t("Deadline (seconds)", "期限（秒）"), "deadline_ms", t("holds + 1 hour", "保持时间 + 1 小时")),
      ),
      field(t("Witnesses (identities or @rules)", "见证方（身份或 @规则）"), "witnesses", {
        placeholder: t("chosen by the registry", "由注册中心选择"),
      }),
      h(
        "label.check",
        h("input", { name: "on_failure", type: "checkbox", value: "pause" }),
        t("Only pause instead of rolling back", "只暂停，不回滚"),
      ),
    ),
  );
}

/** Returns the names of the tenants behind a rollout's latest decision. The node omits them for most users. */
export const witnessTexts = ({ decided_by, disputed_by, overruled, witnesses }) =>
  [
    [t("Decided by: ", "决策依据："), decided_by?.map((name) => (name === "(providers)" ? t(name, "（提供方）") : name))],
    [t("Disputed by: ", "异议方："), disputed_by && [disputed_by]],
    [t("Overruled: ", "已忽略："), overruled],
    [t("Named witnesses: ", "指定的见证方："), witnesses],
  ]
    .filter(([, names]) => names?.length)
    .map(([role, names]) => role + names.join(t(", ", "、")));

/** Returns the card of the latest rollout, or null if there is none. */
export async function rolloutCard({ service, shares, rollout }) {
  if (!rollout) return null;
  // The live status needs a quorum. Without one, the stored rollout still has the state and the step.
  const unavailable = (error) =>
    isActive(rollout) && { waiting: `${t("The live status is unavailable.", "无法获取实时状态。")} ${error.message}` };
  // After the end, the status adds only the witnesses.
  const live =
    (isActive(rollout) || may.operate(service)) && (await get(`rollouts/${inPath(service)}`, {}, 1500).catch(unavailable));
  const status = { ...rollout.plan, ...rollout, ...live };
  const { version, state, why, waiting, warning, hold_left_ms, deadline_left_ms } = status;
  const [hold, left] = [hold_left_ms, deadline_left_ms].map((ms) => durationText(ms / 1000));
  const notes = [
    hold_left_ms > 0 && status.has_begun && t(`${hold} left in this step`, `本步骤剩余 ${hold}`),
    deadline_left_ms > 0 && t(`Deadline in ${left}`, `距期限还有 ${left}`),
    isActive(status) && status.on_failure === "pause" && t("A failure only pauses the rollout", "失败时只暂停"),
    ...witnessTexts(status),
    rollout.is_adjusted &&
      !Object.values(shares).some(Boolean) &&
      t("Other versions have since taken over", "此后已由其他版本接管"),
  ];
  const title = h("h2", t(`Rollout of ${version} `, `发布 ${version} `), badge(isWaiting(status) ? "waiting" : state));
  return h(
    "section.rollout",
    h("div.row.filters", title, controls(service, status)),
    h(
      "ol.steps",
      status.steps.map((share, at) => step(status, share, at)),
    ),
    why && h(`p.verdict.${state}`, why),
    waiting && waiting !== warning && h("p.verdict.soft", waiting),
    warning && h("p.verdict.warn", warning),
    status.new && status.has_begun && comparison(status),
    h("small", notes.filter(Boolean).join(" · ")),
  );
}

/** Returns true for a running rollout whose first step has not begun, because the version lacks instances. */
export const isWaiting = ({ state, has_begun }) => state === "running" && !has_begun;

function step(status, share, at) {
  const { state, steps, step: current, has_begun, hold_ms, hold_left_ms = hold_ms } = status;
  const isCurrent = at === current && has_begun && state !== "completed";
  const isRunning = isCurrent && state === "running";
  const done = at > current || !has_begun ? 0 : isRunning && hold_ms ? 1 - hold_left_ms / hold_ms : 1;
  const held = share === 100 && shareText(Math.max(LAST_HELD_SHARE, ...steps.slice(0, at)));
  return h(
    "li",
    {
      "aria-current": isCurrent && "step",
      title: held && t(`This step is held at ${held}, to keep comparing the versions.`, `此步骤保持在 ${held}，以便继续比较版本。`),
    },
    h("div.bar.track", done > 0 && h(`span.${isCurrent ? state : "good"}`, { style: `width: ${100 * done}%` })),
    held && `${held} → `,
    shareText(share),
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

function controls(service, { state, version, disputed_by, on_failure }) {
  if (!may.operate(service) || !isActive({ state })) return null;
  const action = (name, label, effect) =>
    button(label, () =>
      confirm(label, `${service} ${version}`, effect, () => send("POST", pathOf(service, "rollouts"), { action: name })),
    );
  const resumes = disputed_by
    ? t(`The rollout continues, and ignores the reports of ${disputed_by}.`, `发布将继续，并忽略 ${disputed_by} 的上报。`)
    : t("The rollout continues at its current step.", "发布将从当前步骤继续。");
  const pauses = [
    t("The shares stay as they are. ", "份额保持不变。"),
    on_failure === "rollback" &&
      t("A bad version or a missed deadline still causes a rollback.", "版本有问题或超过期限时仍会回滚。"),
  ];
  const aborts = t(
    "The calls return to the old versions. If those have lost many instances, some calls return only as they grow again.",
    "调用将回到旧版本。如果旧版本的实例已大量减少，部分调用会在实例恢复后才切回。",
  );
  return [
    state === "paused" ? action("resume", t("Resume", "继续"), resumes) : action("pause", t("Pause", "暂停"), pauses),
    action("abort", t("Abort", "中止"), aborts),
  ];
}
