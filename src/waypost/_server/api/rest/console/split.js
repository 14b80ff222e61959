// The cards of a service's versions, its split and its rollout, with their controls.

import { get, inPath, may, send } from "./api.js";
import { figureCells, figureHeadings, hidesCalls, latencyText, percentText, sourcesText } from "./figures.js";
import { h } from "./dom.js";
import { badge, button, confirm, table } from "./parts.js";
import { withReason } from "./reasons.js";
import { durationText, t, withOriginal } from "./words.js";

const pathOf = (service, collection) => `api/v1/${collection}/${inPath(service)}`;
const isActive = (rollout) => ["running", "paused"].includes(rollout?.state);
export const versionText = (version) => version || t("(no version)", "（无版本）");
const shareText = (percent) => `${Number(percent.toFixed(2))}%`;
// Rounding must not turn a few calls into none, or nearly all into all.
const actualText = (percent) => (percent > 99 ? shareText(percent) : percentText(percent / 100));

export const splitText = ({ shares }) =>
  Object.entries(shares)
    .map(([version, share]) => `${versionText(version)} = ${shareText(share)}`)
    .join(", ") || t("split removed", "已取消分流");

/** Returns the state to show for a rollout. "Completed" alone would hide that a version was not measured. */
export const phaseOf = ({ state, label, limit }) => (state === "running" && !limit ? "waiting" : label.replace(" ", "_") || state);

/** Returns the percentage of the reported calls by version. It is empty if the reports cannot tell. */
function actualShares(versions) {
  const measured = versions.map((each) => each.figures).filter(Boolean);
  const total = measured.reduce((sum, each) => sum + each.requests, 0);
  // A caller reports its calls to every version, but a provider reports only its own.
  const hasCallers = measured.some(({ sources }) => sources.some((each) => each !== "provider"));
  if (!total || (!hasCallers && versions.some((each) => each.usable && !each.figures))) return new Map();
  return new Map(versions.map(({ name, figures }) => [name, (100 * (figures?.requests ?? 0)) / total]));
}

/** `versions` lists { name, tone, usable, instances, figures }, with { verdict, share, why } for a running version. */
export function splitCard(split, versions) {
  const hasSplit = Object.keys(split.shares).length > 0;
  const listed = versions.filter((each) => each.instances || each.figures || Object.hasOwn(split.shares, each.name));
  const actual = actualShares(listed);
  const row = ({ name, tone, usable, instances, figures, verdict, share }) => [
    [h(`span.dot.${tone}`), versionText(name)],
    `${usable} / ${instances}`,
    verdict ? shareText(share) : "–",
    actual.has(name) ? actualText(actual.get(name)) : "–",
    ...figureCells(figures),
  ];
  const headings = [
    t("Version", "版本"),
    { text: t("Usable", "可用实例"), kind: "number" },
    { text: t("Wanted", "期望份额"), kind: "number" },
    { text: t("Actual", "实际份额"), kind: "number" },
    // A phone has room only for the errors.
    ...figureHeadings().map((each, at) => (at === 1 ? each : { ...each, kind: "number.optional" })),
  ];
  const shared = listed.filter((each) => each.share);
  const mayEdit = may.operate(split.service) && !isActive(split.rollout);
  const mayRoute = mayEdit && listed.some((each) => each.instances);
  return h(
    "section.split",
    h(
      "div.row.filters",
      h("h2", t("Versions", "版本")),
      mayRoute && button(t("Start rollout", "开始发布"), () => start(split, listed)),
      mayRoute && button(t("Set split", "设置分流"), () => edit(split, listed)),
      mayEdit && hasSplit && button(t("Remove split", "取消分流"), () => remove(split)),
    ),
    shared.length > 0 &&
      h(
        "div.bar",
        shared.map(({ share, tone }) => h(`span.${tone}`, { style: `flex: ${share}` })),
      ),
    table(headings, listed.map(row), t("No instances.", "没有实例。")),
    actual.size > 1 &&
      h(
        "small",
        t(
          "Actual is the share of the calls reported in the last 30 seconds. Callers avoid instances that fail, whatever share is wanted.",
          "实际份额按最近 30 秒内上报的调用计算。无论期望份额是多少，调用方都会避开出错的实例。",
        ),
      ),
    h(
      "div.reasons",
      listed.map(
        ({ name, verdict, is_unmeasured, why }) =>
          verdict && h("p", `${versionText(name)} `, badge(verdict), is_unmeasured && badge("not_measured"), h("span.soft", withReason("", why))),
      ),
    ),
    hasSplit && h("p", badge("split"), splitText(split)),
    listed.some((each) => split.shares[each.name] > 0 && !each.usable) &&
      h("p.warn", t("The share of a version without usable instances goes to the others.", "没有可用实例的版本，其份额会转给其他版本。")),
  );
}

/** Sends a change, unless the split or the rollout is no longer the one for which the dialog was opened. */
async function change(split, method, collection, body) {
  const essence = ({ shares, rollout, rejected }) => JSON.stringify([shares, rollout?.started_ms, rejected]);
  if (essence(await send("GET", pathOf(split.service, "splits"))) !== essence(split))
    throw new Error(
      t("The split or the rollout has changed. Close the dialog to see the new state.", "分流或发布已发生变化。请关闭对话框查看最新状态。"),
    );
  return send(method, pathOf(split.service, collection), body);
}

function edit(split, versions) {
  const { service, shares, rejected } = split;
  const current = new Map(Object.entries(shares));
  const input = ({ name }, at) =>
    h(
      "label",
      h("span", t(`Share of ${versionText(name)} (%) `, `${versionText(name)} 的份额（%）`), rejected.includes(name) && badge("rejected")),
      h("input", { name: `share-${at}`, type: "number", min: 0, max: 100, step: "any", value: current.get(name) }),
    );
  const save = (form) => {
    const entered = versions.map(({ name }, at) => [name, Number(form[`share-${at}`])]);
    return change(split, "PUT", "splits", {
      shares: Object.fromEntries(entered.filter(([, share]) => share > 0)),
    });
  };
  confirm(
    t("Set split", "设置分流"),
    service,
    t(
      "Each version receives its share of the calls, regardless of its number of instances. The shares must add up to 100. A split suspends automatic rollouts.",
      "每个版本按份额接收调用，与实例数量无关。份额之和必须为 100。分流期间不会自动发布。",
    ),
    save,
    versions.map(input),
  );
}

const remove = (split) =>
  confirm(
    t("Remove split", "取消分流"),
    `${split.service} (${splitText(split)})`,
    t("Calls will follow the instances of all accepted versions.", "调用将按实例分配到所有已接受的版本。"),
    () => change(split, "DELETE", "splits"),
  );

function start(split, versions) {
  const { service, rejected, rollout } = split;
  const names = versions.filter((each) => each.name && each.instances).map((each) => each.name);
  // If the newest version has had its verdict, the next one is older, and no better a proposal.
  const accepted = rollout?.state === "completed" && rollout.version;
  const proposed = names.length > 1 && ![accepted, ...rejected].includes(names.at(-1)) && names.at(-1);
  const field = (text, name, attributes) => h("label", text, h("input", { name, ...attributes }));
  // An empty field is not sent, so its placeholder only shows the default of the node.
  const number = (text, name, placeholder) => field(text, name, { type: "number", min: 0, step: "any", placeholder });
  const check = (text, name, value) => h("label.check", h("input", { name, type: "checkbox", value }), text);
  const list = (text) => text.split(/[, ]+/).filter(Boolean);
  const parse = ([name, text]) => {
    if (name.endsWith("_ms")) return [name, Math.round(text * 1000)];
    const parsers = {
      version: (each) => each.trim(),
      steps: (each) => list(each).map(Number),
      witnesses: list,
      require_evidence: Boolean,
      on_failure: String,
    };
    return [name, (parsers[name] ?? Number)(text)];
  };
  const bodyOf = (form) => Object.fromEntries(Object.entries(form).filter(([, text]) => text).map(parse));
  confirm(
    t("Start rollout", "开始发布"),
    service,
    t(
      "The version becomes a canary, whose share grows step by step. The registry rejects it if it is worse than the old version. This removes any split.",
      "该版本将成为金丝雀，其份额逐步增加。如果它比旧版本差，注册中心会拒绝它。现有的分流会被取消。",
    ),
    async (form) => (await change(split, "PUT", "rollouts", bodyOf(form))).warning || null,
    field(t("New version", "新版本"), "version", { required: true, value: proposed }),
    accepted &&
      h(
        "p",
        badge("accepted"),
        t(`${accepted}. Another rollout of it would cut its share to the first step.`, `${accepted}。再次发布会使其份额降回第一步。`),
      ),
    rejected.length > 0 && h("p", badge("rejected"), rejected.map(versionText).join(", ")),
    h(
      "div.fields",
      field(t("Steps (%)", "各步份额（%）"), "steps", { placeholder: "5, 25, 50", pattern: "[0-9., ]+" }),
      number(t("Hold each step (seconds)", "每步保持（秒）"), "hold_ms", "10, 10, 80"),
    ),
    h(
      "details",
      h("summary", t("More options", "更多选项")),
      h(
        "div.fields",
        number(t("Allowed error increase (points)", "允许的错误率增幅（百分点）"), "max_error_increase", 0.1),
        number(t("Allowed slowdown (factor)", "允许的延迟倍数"), "max_slowdown", 1.25),
        number(t("Warm-up (seconds)", "预热（秒）"), "warm_up_ms", 0),
        number(t("Stall timeout (seconds)", "停滞超时（秒）"), "stall_timeout_ms", 300),
        number(t("Deadline for enough calls (seconds)", "等待足够调用的期限（秒）"), "deadline_ms", 0),
      ),
      field(t("Witnesses (identities or @rules)", "见证方（身份或 @规则）"), "witnesses", {
        placeholder: t("all earlier callers", "此前的所有调用方"),
      }),
      check(t("Fail if the version is not measured", "版本未测量时视为失败"), "require_evidence", "true"),
      check(t("Only pause instead of rolling back", "只暂停，不回滚"), "on_failure", "pause"),
    ),
  );
}

/** Returns the names of the tenants behind a rollout's latest decision. The node omits them for most users. */
export const witnessTexts = ({ decided_by, witnesses }) =>
  [
    [t("Judged by the reports of: ", "决策依据："), decided_by?.map((name) => (name === "(providers)" ? t(name, "（提供方）") : name))],
    [t("Named witnesses: ", "指定的见证方："), witnesses],
  ]
    .filter(([, names]) => names?.length)
    .map(([role, names]) => role + names.join(t(", ", "、")));

/** Returns the card of the latest rollout, or null if there is none. */
export async function rolloutCard({ service, rollout }, routes) {
  if (!rollout) return null;
  // The live status needs a quorum. Without one, the stored rollout still has the state and the step.
  const unavailable = (error) =>
    isActive(rollout) && { waiting: withOriginal(t("The live status is unavailable.", "无法获取实时状态。"), error.message) };
  // After the end, the status adds only the witnesses and a warning for operators.
  const live =
    (isActive(rollout) || may.operate(service)) && (await get(`rollouts/${inPath(service)}`, {}, 1500).catch(unavailable));
  const status = { ...rollout.plan, ...rollout, has_begun: rollout.limit > 0, ...live };
  const { version, why, waiting, warning, hold_left_ms } = status;
  const [hold, phase] = [durationText(hold_left_ms / 1000), phaseOf(status)];
  const notes = [
    hold_left_ms > 0 && status.has_begun && t(`${hold} left in this step`, `本步骤剩余 ${hold}`),
    isActive(status) && status.on_failure === "pause" && t("A failure only pauses the rollout", "失败时只暂停"),
    ...witnessTexts(status),
  ];
  const title = h("h2", t(`Rollout of ${version} `, `发布 ${version} `), badge(phase));
  return h(
    "section.rollout",
    h("div.row.filters", title, controls(service, status)),
    h(
      "ol.steps",
      status.steps.map((share, at) => step(status, share, at)),
    ),
    why && h(`p.verdict.${phase}`, why),
    phase === "rolled_back" && failedRoutes(rollout, routes),
    waiting && h("p.verdict.soft", waiting),
    warning && h("p.verdict.warn", warning),
    status.new && status.has_begun && comparison(status),
    status.evidence && h("p", status.evidence),
    h("small", notes.filter(Boolean).join(" · ")),
  );
}

/** Names the routes that failed during a rollout. Their counts keep growing after it, so only the verdict has figures. */
function failedRoutes({ version, started_ms, since_ms }, routes) {
  const failed = routes.filter((each) => each.route && each.version === version && each.first_ms <= since_ms && each.last_ms >= started_ms);
  const names = failed.slice(0, 3).map((each, at) => [at > 0 && ", ", h("code", each.route)]);
  return failed.length > 0 && h("p", t("Failed before the rollback: ", "回滚前失败的路由："), names, failed.length > 3 && ", …");
}

function step(status, share, at) {
  const { state, step: current, has_begun, step_hold_ms, hold_left_ms } = status;
  const isCurrent = at === current && has_begun && state !== "completed";
  const isRunning = isCurrent && state === "running";
  // Only the live status has the times, so the bar of a running step stays empty without it.
  const held = step_hold_ms ? 1 - hold_left_ms / step_hold_ms : Number(step_hold_ms === 0);
  const done = at > current || !has_begun ? 0 : isRunning ? held : 1;
  // A step ends with its hold, so only the verdict can make it green.
  const tone = isCurrent || state === "completed" ? phaseOf(status) : "soft";
  return h(
    "li",
    { "aria-current": isCurrent && "step" },
    h("div.bar.track", done > 0 && h(`span.${tone}`, { style: `width: ${100 * done}%` })),
    shareText(share),
  );
}

function comparison({ version, new: fresh, old }) {
  const row = (name, { requests, errors, p50_ms, p90_ms, ...origin }) => [
    name,
    requests,
    errors || (requests && !hidesCalls(origin)) ? percentText(errors / requests) : "–",
    ...[p50_ms, p90_ms].map((ms) => (ms === null ? "–" : latencyText(ms))),
    h("span.soft", sourcesText(origin)),
  ];
  const numbers = [t("Calls", "调用数"), t("Errors", "错误率"), "p50", "p90"].map((text) => ({ text, kind: "number" }));
  return table(
    [t("During the rollout", "发布期间"), ...numbers, { text: t("Sources", "数据来源"), kind: "optional" }],
    [row(t("Old versions", "旧版本"), old), row(`${version} ${t("(new)", "（新）")}`, fresh)],
  );
}

function controls(service, { state, version, started_ms, on_failure }) {
  if (!may.operate(service) || !isActive({ state })) return null;
  const path = pathOf(service, "rollouts");
  async function submit(name) {
    // A promotion that names its version overrules a rejection, which the open dialog may have hidden.
    const latest = await send("GET", path);
    if (latest.version !== version || latest.started_ms !== started_ms || !isActive(latest))
      throw new Error(t("This rollout has ended. Close the dialog to see its result.", "此次发布已结束。请关闭对话框查看结果。"));
    return send("POST", path, { action: name, version });
  }
  const action = (name, label, effect) => button(label, () => confirm(label, `${service} ${version}`, effect, () => submit(name)));
  const resumes = t("The rollout holds its current step again.", "发布将重新保持当前步骤。");
  const pauses = [
    t("The rollout stays at its current step. ", "发布将停留在当前步骤。"),
    on_failure === "rollback" && t("A fault still rejects the version.", "出现故障时仍会拒绝该版本。"),
  ];
  const promotes = t("The version is accepted at once, and is no longer compared.", "该版本将立即被接受，不再进行比较。");
  const aborts = t(
    "The version is rejected. It gets calls only if no other version has a usable instance.",
    "该版本将被拒绝。只有其他版本都没有可用实例时，它才会收到调用。",
  );
  return [
    state === "paused" ? action("resume", t("Resume", "继续"), resumes) : action("pause", t("Pause", "暂停"), pauses),
    action("promote", t("Promote", "直接接受"), promotes),
    action("abort", t("Abort", "中止"), aborts),
  ];
}
