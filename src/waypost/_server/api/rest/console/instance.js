// The instance page, which shows details, health checks, history and operator actions.

import { get, inPath, may, place, send } from "./api.js";
import { h, update } from "./dom.js";
import { coverageText } from "./figures.js";
import { pageOfChanges } from "./history.js";
import { addressOf, badge, button, card, confirm, reasonOf, serviceLink, stateOf, table } from "./parts.js";
import { withReason } from "./reasons.js";
import { lastCallNote, statusCard, trafficTiles } from "./traffic.js";
import { t } from "./words.js";

export const title = () => place().id;

export async function show({ service, id, before }) {
  const [found, traffic, changes] = await Promise.all([
    get(`past/${inPath(service)}`, { health: "any" }),
    get(`traffic/${inPath(service)}`),
    pageOfChanges({ service, id, before }),
  ]);
  const instance = found.instances.find((each) => each.id === id);
  const heading = h("h1", serviceLink(service), ` / ${id}`);
  const history = card(t("History", "历史"), changes);
  const path = `services/${inPath(service)}/instances/${encodeURIComponent(id)}`;
  const [checks] = instance ? await Promise.all([checksOf(path), may.change(service) && refreshWarning(service, path)]) : [];
  if (!checks)
    return [heading, h("p.verdict", t("This instance is not currently registered.", "该实例当前未注册。")), history];
  const checkTable = table(
    [t("Check", "检查项"), t("Last output", "最近一次结果")],
    checks.map((each) => [
      [h("div", each.name || each.id), badge(each.status)],
      h("pre", withReason("", each.output) || each.notes),
    ]),
    t("No health checks. The provider reports this instance's health.", "没有健康检查：健康状态由提供者自行上报。"),
  );
  const figures = traffic.instances.find((each) => each.id === id && each.version === instance.version)?.current;
  const hasCalls = figures?.sources.length > 0;
  const lastCall = traffic.last_calls.find((each) => each.id === id);
  const isOutOfUse = instance.health !== "passing" || instance.weight === 0;
  return [
    heading,
    h("p", badge(stateOf(instance)), reasonOf(instance)),
    may.change(service) && h("div.row", actions(instance, path)),
    h("div.tiles", trafficTiles(figures)),
    hasCalls && h("small", coverageText(figures)),
    (isOutOfUse || !hasCalls) && lastCallNote(lastCall, traffic.since_ms, hasCalls),
    statusCard({ current: figures }),
    h(
      "div.columns",
      h(
        "div.stack",
        card(t("Health checks", "健康检查"), checkTable),
        card(t("Details", "详情"), details(instance)),
      ),
      history,
    ),
  ];
}

/** Returns the health checks of an instance, or null if it was removed after it was listed. */
async function checksOf(path) {
  try {
    return (await get(`${path}/checks`)).checks;
  } catch (error) {
    if (error.status === 404) return null;
    throw error;
  }
}

function details(instance) {
  const pairs = (object) => Object.entries(object).map(([key, value]) => h("div", `${key} = ${value}`));
  const lines = [
    [t("Address", "地址"), addressOf(instance)],
    [t("Weight", "权重"), String(instance.weight ?? "")],
    [t("Zone", "可用区"), instance.zone],
    [t("Version", "版本"), instance.version],
    [t("Node", "所在机器"), instance.node],
    [t("Tags", "标签"), instance.tags.join(", ")],
    [t("Ports", "其他端口"), pairs(instance.ports)],
    [t("Metadata", "元数据"), pairs(instance.meta)],
  ];
  return h(
    "dl",
    lines.map(([name, value]) => [h("dt", name), h("dd", value.length ? value : "–")]),
  );
}

// The dialogs share this element, so that an open one follows the refreshes of the page.
const warningNote = h("strong.bad", { "aria-live": "assertive" });

/** Asks the node where the calls would go without an instance, and returns the warning, or "". */
async function refreshWarning(service, path) {
  const page = location.hash;
  const { kind, versions } = await get(`${path}/drain`);
  const names = versions.join(", ");
  const warning = {
    "": "",
    none: t(` This is the last usable instance of ${service}. If it gets no calls, they will fail.`, `这是 ${service} 的最后一个可用实例。如果它不再接收调用，调用将会失败。`),
    rejected: t(` Without this instance, all calls go to a rejected version (${names}).`, `没有此实例，所有调用都将发往已拒绝的版本（${names}）。`),
    unshared: t(` Without this instance, all calls go to a version without a share (${names}).`, `没有此实例，所有调用都将发往没有份额的版本（${names}）。`),
    canary: t(` Without this instance, all calls go to the canary (${names}).`, `没有此实例，所有调用都将发往金丝雀版本（${names}）。`),
  }[kind];
  if (page === location.hash) update(warningNote, warning);
  return warning;
}

function actions({ service, id, incarnation, weight, cause }, instancePath) {
  const path = `api/v1/${instancePath}`;
  // Other instances may have failed since the last refresh.
  const unlessNewWarning = (act) => async (form) => {
    const shown = warningNote.textContent;
    if (["", shown].includes(await refreshWarning(service, instancePath))) return act(form);
    throw new Error(t("The other instances have changed. Read the warning, and confirm again.", "其他实例已发生变化。请阅读警告，然后再次确认。"));
  };
  const action = (label, effect, act, fields = () => []) =>
    button(label, () => confirm(label, `${service}/${id}`, [effect, warningNote], unlessNewWarning(act), ...fields()));
  // Pin the incarnation, so that an action cannot affect a newer process with the same id.
  const incarnationQuery = `?incarnation=${incarnation}`;
  const isDrained = ["maintenance", "maintenance_down"].includes(cause);
  const comesBack = t(
    "The instance will receive calls again if it is healthy.",
    "只要实例健康，消费者就会重新向它发起调用。",
  );
  async function drain(form) {
    const { watchers, unseen, unreached, connections, warning } = await send("PUT", `${path}/drain`, { why: form.why, deadline: 5 });
    const seen = watchers - unseen;
    const nodes = unreached.join(", ");
    const outcome = t(
      `${connections ? `Draining. Open connections: ${connections}.` : "Drained."} ${seen} of ${watchers} watchers have confirmed.` +
        (nodes && ` Watchers on unreachable nodes (${nodes}) are not counted.`),
      `${connections ? `正在摘流，仍有 ${connections} 个连接。` : "已摘流，"}${watchers} 个订阅者中 ${seen} 个已确认。` + (nodes && `不可达节点（${nodes}）上的订阅者未计入。`),
    );
    return warning ? t(`${warning} ${outcome}`, `${service} 已没有应当接收调用的健康实例。请启动一个，或恢复流量。${outcome}`) : outcome;
  }
  return [
    isDrained
      ? action(t("Undo drain", "恢复流量"), comesBack, () => send("DELETE", `${path}/drain`))
      : action(
          t("Drain", "摘流"),
          t(
            "The instance will receive no new calls until you undo the drain, even if it restarts. Calls in flight are not affected.",
            "在你恢复流量之前，实例将不再接收新调用，重启后仍然如此。进行中的调用不受影响。",
          ),
          drain,
          () => [h("label", t("Reason", "原因"), h("input", { name: "why" }))],
        ),
    action(
      t("Set weight", "设置权重"),
      t(
        "The weighted policy distributes calls by weight, and a weight of 0 stops all calls. The value outlives a restart of the provider. Leave it empty to restore the provider's weight.",
        "加权策略按权重分配调用，0 表示不接收调用。提供者重启后该值仍然有效。留空可恢复提供者的权重。",
      ),
      (form) => send("POST", `${path}/weight`, { weight: form.weight ? Number(form.weight) : null }),
      () => [
        h(
          "label",
          t("Weight", "权重"),
          h("input", { name: "weight", type: "number", min: 0, step: "any", value: weight }),
        ),
      ],
    ),
    action(
      t("Deregister", "注销"),
      t(
        "The instance will be removed immediately. Its process keeps running, and only that process can register it again.",
        "实例将立即被移除。它的进程不会停止，也只有该进程才能重新注册。",
      ),
      () => send("DELETE", path + incarnationQuery),
    ),
  ];
}
