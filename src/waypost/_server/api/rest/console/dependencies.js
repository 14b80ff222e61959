// The dependency graph page. Each service is drawn below the consumers that watch it.

import { get, link } from "./api.js";
import { h } from "./dom.js";
import { card, field, picture, serviceLink, table, toneOf } from "./parts.js";
import { t } from "./words.js";

const [WIDTH, HEIGHT, COLUMN, ROW] = [140, 48, 165, 115];
const DRAWN_MAX = 60;

export const title = () => t("Dependencies", "依赖关系");
export const EVERY_MS = 2000;

export async function show({ service = "" }) {
  const graph = await get("graph");
  const health = new Map(graph.services.map((each) => [each.service, each]));
  const share = (edge) => health.get(edge.service).pickable / (health.get(edge.service).instances || 1);
  const matching = graph.dependencies.filter((each) =>
    `${each.consumer} ${each.service}`.includes(service.toLowerCase()),
  );
  const worst = new Set(matching.toSorted((a, b) => share(a) - share(b)).slice(0, DRAWN_MAX));
  const edges = matching.filter((each) => worst.has(each));
  const rows = edges.map((each) => [each.consumer, serviceLink(each.service), each.processes]);
  return [
    h("h1", title()),
    h(
      "p.soft",
      t(
        "Consumers watch the services they call, and this graph is built from those watches. The calls themselves do not pass through the registry.",
        "消费者会订阅它要调用的服务，注册中心因此知道这些依赖。调用本身并不经过注册中心。",
      ),
    ),
    h(
      "section",
      field("service", t("Filter by name", "只看与此名称相关的")),
      edges.length > 0 && drawing(edges, health),
      matching.length > edges.length &&
        h(
          "p.soft",
          t(
            `Showing the ${edges.length} least healthy of ${matching.length} dependencies.`,
            `共 ${matching.length} 条依赖，仅显示状态最差的 ${edges.length} 条。`,
          ),
        ),
    ),
    card(
      t("Dependency list", "列表"),
      table(
        [t("Consumer", "消费者"), t("Service", "调用的服务"), t("Processes", "进程数")],
        rows,
        t(
          "No Waypost client is watching a service that you have permission to operate.",
          "在你有权运维的服务中，还没有被 Waypost 客户端订阅的。",
        ),
      ),
    ),
  ];
}

/** Arranges the names in rows, callers first. Cycles are broken arbitrarily, and long rows are wrapped. */
function layers(edges, perRow) {
  const left = new Set(edges.flatMap((each) => [each.consumer, each.service]));
  const rows = [];
  while (left.size) {
    const isCalled = (name) =>
      edges.some((each) => each.service === name && each.consumer !== name && left.has(each.consumer));
    const free = [...left].filter((name) => !isCalled(name));
    rows.push(free.length ? free.slice(0, perRow) : [...left].slice(0, 1));
    for (const name of rows.at(-1)) left.delete(name);
  }
  return rows;
}

function drawing(edges, health) {
  const rows = layers(edges, Math.max(2, Math.floor(Math.min(innerWidth, 1300) / COLUMN)));
  const width = COLUMN * Math.max(2, ...rows.map((row) => row.length));
  const at = new Map(
    rows.flatMap((row, y) => row.map((name, x) => [name, [((x + 0.5) * width) / row.length, 20 + y * ROW]])),
  );
  const arrow = ({ consumer, service }) => {
    const [[x1, top], [x2, y2]] = [at.get(consumer), at.get(service)];
    const y1 = top + HEIGHT;
    return h(`path.edge.${health.get(service).pickable ? "soft" : "bad"}`, {
      d: `M${x1} ${y1}C${x1} ${y1 + 35} ${x2} ${y2 - 45} ${x2} ${y2}`,
    });
  };
  const box = ([name, [x, y]]) => {
    const own = health.get(name);
    const isService = own?.instances || edges.some((each) => each.service === name);
    return h(
      `svg:a.${isService ? toneOf(own) : "soft"}`,
      { href: link(isService ? "service" : "dependencies", { service: name }) },
      h("title", name),
      h("rect", { x: x - WIDTH / 2, y, width: WIDTH, height: HEIGHT, rx: 8 }),
      h("text", { x, y: y + 20 }, name.length > 16 ? `${name.slice(0, 15)}…` : name),
      h(
        "text.note",
        { x, y: y + 38 },
        isService
          ? `${own.pickable} / ${own.instances} ${t("usable", "可用")}`
          : t("consumer only", "仅发起调用"),
      ),
    );
  };
  return picture(width, rows.length * ROW - 25, title(), edges.map(arrow), [...at].map(box));
}
