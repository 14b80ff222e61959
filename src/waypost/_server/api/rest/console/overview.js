// The overview page, which shows the cluster status and the least healthy services.

import { get, link, session } from "./api.js";
import { writeTiles } from "./cluster.js";
import { h } from "./dom.js";
import { changeTable } from "./history.js";
import {
  card,
  conditions,
  field,
  filters,
  instanceLink,
  PAGE_SIZE,
  pager,
  problemList,
  serviceLink,
  table,
  tile,
  toneOf,
} from "./parts.js";
import { sitesCard } from "./site.js";
import { stateWord, t } from "./words.js";

export const title = () => t("Overview", "概览");

export async function show(place) {
  const [now, past] = await Promise.all([
    get("overview", { name: place.name, limit: PAGE_SIZE, offset: place.offset, ...conditions(place) }),
    get("history", { since: "15m", limit: 8 }).catch(() => ({ changes: [] })),
  ]);
  const none = now.status.services
    ? t("No matching services.", "没有符合条件的服务。")
    : t("No services are registered yet. Try: ", "还没有服务注册。试试：") + "waypost register web --port 8000";
  const headings = [
    { text: t("Service", "服务"), kind: "name" },
    { text: t("Usable", "可用实例"), kind: "narrow" },
    { text: t("Notes", "备注"), kind: "optional.notes" },
  ];
  return [
    h("h1.unseen", title()),
    session.isDemo && welcome(),
    problemList(now.status.problems),
    h("div.tiles", tiles(now), writeTiles(now)),
    h(
      "section.services",
      h("div.row.filters", h("h2", t("Services", "服务")), field("name", t("Name", "名称")), filters()),
      table(
        headings,
        now.services.map((each) => serviceRow(each, now)),
        none,
      ),
      pager("offset", now.matching),
    ),
    Boolean(now.status.sites) && sitesCard(now.status.sites),
    card(t("Recent changes", "最近的变更"), changeTable(past.changes.slice(0, 8))),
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
      { href: link("cluster", { tab: "consensus" }) },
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

const tiles = ({ down, degraded, matching }) => [
  tile(
    t("Services down", "不可用的服务"),
    down,
    t(`of ${matching} have no usable instance`, `共 ${matching} 个服务`),
    down ? "bad" : "good",
  ),
  tile(
    t("Services degraded", "部分可用的服务"),
    degraded,
    t("with some unusable instances", "有实例不可用"),
    degraded ? "warn" : "good",
  ),
];

function serviceRow(health, { failures }) {
  const { service, pickable, instances } = health;
  return [
    [h(`span.dot.${toneOf(health)}`), serviceLink(service)],
    h(`span.${toneOf(health) === "good" ? "" : toneOf(health)}`, `${pickable} / ${instances}`),
    notes(health, Object.hasOwn(failures, service) && failures[service]),
  ];
}

function notes({ service, instances, by_health }, failure) {
  if (!instances) return t("no instances left", "已没有任何实例");
  const counts = Object.entries(by_health).filter(([state]) => state !== "passing");
  const reason = failure && (failure.output || failure.why);
  return h(
    "span",
    { title: reason },
    counts.sort().map(([state, count]) => h(`span.${state}`, `${count} ${stateWord(state)} `)),
    failure && [instanceLink({ service, id: failure.id }), h("span.soft", reason && `: ${reason}`)],
  );
}
