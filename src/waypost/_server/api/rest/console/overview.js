// The overview page, which shows the cluster status and the least healthy services.

import { get, link, namespace, session } from "./api.js";
import { lastKnownTile, writeTiles } from "./cluster.js";
import { h } from "./dom.js";
import { errorTone, figureCells, figureHeadings, sparkline, statusesOf } from "./figures.js";
import { changeTable, eventsOf } from "./history.js";
import {
  badge,
  card,
  causeText,
  conditions,
  field,
  filters,
  instanceLink,
  PAGE_SIZE,
  pager,
  problemList,
  serviceTone,
  table,
  toneOf,
} from "./parts.js";
import { programCard } from "./programs.js";
import { translated, withReason } from "./reasons.js";
import { sitesCard } from "./site.js";
import { phaseOf, splitText } from "./split.js";
import { routeCard } from "./traffic.js";
import { isChinese, stateWord, t, withOriginal } from "./words.js";

export const title = () => t("Overview", "概览");

export async function show(place) {
  const { name, order, offset } = place;
  const [now, { programs }, past] = await Promise.all([
    get("overview", { name, order, offset, limit: PAGE_SIZE, namespace: namespace(), ...conditions(place) }),
    get("programs", { namespace: namespace() }),
    get("history", { since: "15m", limit: 8, namespace: namespace() }).catch(() => null),
  ]);
  const none = now.status.services
    ? t("No matching services.", "没有符合条件的服务。")
    : t("No services are registered yet. Try: ", "还没有服务注册。试试：") + "waypost register web --port 8000";
  const { health, ...labels } = conditions(place);
  const isFiltered = name || health !== "any" || Object.values(labels).some(Boolean);
  const headings = [
    { text: t("Service", "服务"), kind: "name", order: "name" },
    { text: t("Health", "健康状态"), kind: "number", order: "" },
    ...figureHeadings(true),
    { text: t("Req/s, last 5 min", "最近 5 分钟请求量"), kind: "optional.narrow.trend" },
    { text: t("Versions", "版本"), kind: "optional.versions" },
    { text: t("Notes", "备注"), kind: "notes" },
  ];
  return [
    h("h1.unseen", title()),
    session.isDemo && welcome(),
    problemList(now.status.problems, now.status),
    // A single node has no consensus to report, and the banner shows if it rejects writes.
    h("div.tiles.brief", tiles(now, isFiltered ? t(" (filtered)", "（已筛选）") : ""), now.status.members.length !== 1 && writeTiles(now)),
    h(
      "section.services",
      h("div.row.filters", h("h2", t("Services", "服务")), field("name", t("Name", "名称")), filters()),
      !now.status.writable && h("p.warn", t("These are the states that this node last knew.", "以下是此节点最后已知的状态。")),
      table(
        headings,
        now.services.map((each) => serviceRow(each, now)),
        none,
      ),
      pager("offset", now.matching),
    ),
    programCard(programs),
    routeCard(now.routes, true),
    Boolean(now.status.sites) && sitesCard(now.status.sites),
    card(
      t("Recent changes", "最近的变更"),
      past
        ? changeTable(eventsOf(past).slice(0, 8))
        : h("p.soft", t("Unknown, because the node did not send its history.", "未知：节点没有返回历史记录。")),
    ),
  ];
}

function welcome() {
  return h(
    "p.verdict",
    t(
      "This demo runs a real three-node registry that tracks the service instances of a small shop. The instance stock-3 fails periodically on purpose. ",
      "这个演示是一个真实的三节点注册中心，记录着一家小商店各个服务的运行副本（实例）在哪里。其中 stock-3 会故意时好时坏。",
    ),
    h(
      "a",
      { href: link("consensus") },
      t("See what happens when the leader is killed", "看看领导者被终止后会怎样"),
    ),
    t(", or see ", "，或者看看"),
    h(
      "a",
      { href: link("balancing", { service: "orders" }) },
      t("how an instance is chosen for a call", "一次调用为何选中某个实例"),
    ),
    t(".", "。"),
  );
}

const tiles = ({ status, down, degraded, with_bad_calls, without_reports, matching }, scope) => [
  lastKnownTile(
    status,
    t("Services down", "不可用的服务") + scope,
    down,
    t(`of ${matching} have no usable instance`, `共 ${matching} 个服务`),
    down ? "bad" : "good",
  ),
  lastKnownTile(
    status,
    t("Services degraded", "部分可用的服务") + scope,
    degraded,
    t("lack instances, or fail their calls", "实例不足或调用失败"),
    degraded ? "warn" : "good",
  ),
  lastKnownTile(
    status,
    t("Services with bad calls", "调用异常的服务") + scope,
    with_bad_calls ?? "–",
    without_reports
      ? t(`${without_reports} without reports`, `${without_reports} 个服务没有上报`)
      : t("often fail, or hang", "经常失败或挂起"),
    with_bad_calls ? "warn" : without_reports || !matching ? "" : "good",
  ),
];

function serviceRow(health, { failures, splits }) {
  const { service, pickable, instances, traffic } = health;
  const own = (byService) => Object.hasOwn(byService, service) && byService[service];
  const noFigures = t("no reports", "没有上报");
  const countTone = toneOf({ ...health, traffic: null });
  return [
    [h(`span.dot.${serviceTone(health)}`), h("a", { href: link("service", { service }), title: service }, service)],
    h(
      `span.${countTone === "good" ? "" : countTone}`,
      { title: t("usable instances / all instances", "可用实例 / 全部实例") },
      `${pickable} / ${instances}`,
    ),
    ...figureCells(traffic),
    traffic ? sparkline(traffic.sparkline) : h("span.soft", noFigures),
    versionList(health),
    [
      causeNote(health),
      errorNote(health),
      own(splits) && splitNote(own(splits)),
      weightNote(health),
      instanceNote(health, own(failures)),
    ],
  ];
}

function versionList({ versions, unmeasured }) {
  const counts = Object.entries(versions).sort(([a], [b]) => a.localeCompare(b, "en", { numeric: true }));
  const text = ([name, count]) => {
    const notes = [counts.length > 1 && count, unmeasured.includes(name) && t("not measured", "未测量")].filter(Boolean);
    return (name || "–") + (notes.length ? ` (${notes.join(", ")})` : "");
  };
  return counts.map(text).join(", ");
}

function causeNote(health) {
  const text = causeText(health);
  return text && h("span", { title: health.why }, badge(health.state), `${text} `);
}

function errorNote({ traffic, cause }) {
  const tone = cause === "rejecting" ? "bad" : traffic && cause !== "unreachable" && errorTone(traffic);
  const [status] = (traffic && tone && statusesOf(traffic)[0]) || [];
  const text = {
    no_instance: t("calls find no instance", "调用找不到实例"),
    connect: t("cannot connect", "无法连接"),
    reset: t("connections break", "连接中断"),
    timeout: t("calls time out", "调用超时"),
    canceled: t("callers stop waiting", "调用方放弃等待"),
    exception: t("exceptions", "抛出异常"),
    unknown: t("unknown errors", "未知错误"),
  }[status];
  return status && h(`span.${tone}`, text ?? t(`status ${status}`, `状态 ${status}`), " ");
}

function splitNote(split) {
  const { shares, rollout } = split;
  if (Object.keys(shares).length) return [badge("split"), h("span.soft", `${splitText(split)} `)];
  if (["passed", "promoted"].includes(rollout.label)) return null;
  return [badge(phaseOf(rollout)), h("span.soft", `${t("rollout of", "发布")} ${rollout.version} `)];
}

function weightNote({ zero_weight: count }) {
  const english =
    count === 1
      ? "1 instance gets no calls, because its weight is 0"
      : `${count} instances get no calls, because their weight is 0`;
  return count > 0 && h("span.soft", t(english, `${count} 个实例权重为 0，因此不接收调用`), " ");
}

function failureText({ why, output }, health) {
  // The node may repeat its English summary of the service, which the other notes give in Chinese.
  if (isChinese() && why === health.why) return "";
  const [chinese, rest] = translated(why);
  return output ? withReason(chinese, output) : withOriginal(chinese, rest);
}

function instanceNote(health, failure) {
  const { service, state, by_health } = health;
  if (state === "absent" && health.is_paused) return h("span.badge.soft", stateWord("paused"));
  if (state === "absent") return h("span.soft", t("needs no instances", "不需要实例"));
  const counts = Object.entries(by_health).filter(([state]) => state !== "passing");
  const reason = failure && failureText(failure, health);
  return h(
    "span",
    counts.sort().map(([state, count]) => badge(state, count)),
    failure && [instanceLink({ service, id: failure.id }), h("span.soft", reason && [t(": ", "："), reason])],
  );
}
