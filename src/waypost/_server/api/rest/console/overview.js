// The overview page, which shows the cluster status and the least healthy services.

import { get, link, session } from "./api.js";
import { h } from "./dom.js";
import { changeTable } from "./history.js";
import { badge, card, conditions, field, filters, serviceLink, table, tile, toneOf } from "./parts.js";
import { sitesCard } from "./site.js";
import { t } from "./words.js";

export const title = () => t("Overview", "概览");

export async function show(place) {
  const [now, past] = await Promise.all([
    get("overview", { name: place.name, limit: 40, ...conditions(place) }),
    get("history", { since: "15m", limit: 8 }).catch(() => ({ changes: [] })),
  ]);
  const more = now.matching - now.services.length;
  const none = now.status.services
    ? t("No matching services.", "没有符合条件的服务。")
    : t("No services are registered yet. Try: ", "还没有服务注册。试试：") + "waypost register web --port 8000";
  const services = card(
    t("Services (least healthy first)", "服务（问题最严重的在前）"),
    h("div.row", field("name", t("Name", "名称")), filters()),
    table(
      [t("Service", "服务"), t("Usable", "可用实例"), t("Health", "健康状态")],
      now.services.map(serviceRow),
      none,
    ),
    more > 0 &&
      h(
        "p.soft",
        t(`${more} more not shown. Use the filters to find a service.`, `另有 ${more} 个服务，可通过筛选查找。`),
      ),
  );
  const members = table(
    [t("Member", "成员"), t("Role", "角色"), t("Replication lag", "落后条目数")],
    now.members.map((each) => [each.name, [badge(each.role), h("small", each.unready_reason)], each.lag ?? "?"]),
    now.status.members.join(", "),
  );
  return [
    h("h1", title()),
    session.isDemo && welcome(),
    h(
      "div.stack",
      now.status.problems.map((each) =>
        h(`p.verdict.${each.severity === "warning" ? "warn" : "bad"}`, { "data-kind": each.kind }, each.message),
      ),
      tiles(now),
    ),
    h(
      "div.columns",
      services,
      h(
        "div.stack",
        card(t("Cluster members", "注册中心成员"), members),
        Boolean(now.status.sites) && sitesCard(now.status.sites),
        card(t("Recent changes", "最近的变更"), changeTable(past.changes.slice(0, 8))),
      ),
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
      { href: link("cluster") },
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

function tiles({ status, members, quorum, down, degraded, matching }) {
  const all = status.members.length;
  const up = members.filter((each) => each.votes && each.role !== "away").length;
  const takesWrites = status.writable && (!members.length || up >= quorum);
  return h(
    "div.tiles",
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
    tile(
      t("Writes", "写入"),
      takesWrites ? t("accepted", "正常") : t("rejected", "被拒绝"),
      `${status.engine} · ${t("leader", "领导者")} ${status.leader || "–"}`,
      takesWrites ? "good" : "bad",
    ),
    members.length > 0 &&
      tile(
        t("Members up", "在线成员"),
        `${up} / ${all}`,
        quorum > 0 && t(`writes require a quorum of ${quorum}`, `写入需要 ${quorum} 个（多数派）`),
        up < quorum ? "bad" : up < all ? "warn" : "good",
      ),
  );
}

function serviceRow(service) {
  const counts = Object.entries(service.by_health).sort();
  return [
    serviceLink(service.service),
    [
      h(`strong.${toneOf(service)}`, `${service.pickable} / ${service.instances}`),
      h(
        "div.bar",
        counts.map(([state, count]) => h(`span.${state}`, { style: `flex: ${count}` })),
      ),
    ],
    service.instances
      ? counts.map(([state, count]) => badge(state, count))
      : t("no instances left", "已没有任何实例"),
  ];
}
