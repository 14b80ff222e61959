// The dependency page. A large graph is unreadable, so it is reduced to one service's neighbors.

import { get, link, namespace } from "./api.js";
import { h } from "./dom.js";
import {
  errorTone,
  figureCells,
  figureHeadings,
  hangTone,
  latencyText,
  overdueText,
  percentText,
  rateText,
  trafficTone,
} from "./figures.js";
import { drawGraph } from "./graph.js";
import { card, causeText, field, paged, serviceLink, serviceTone, table, toneOf } from "./parts.js";
import { t } from "./words.js";

const DRAWN_MAX = 48; // With more edges, a reader can no longer follow a single one.
const SIDE_MAX = 12; // This many neighbors on each side of a service fit on a screen.
const RANKS = { bad: 0, warn: 1 };

export const title = () => t("Dependencies", "依赖关系");
export const EVERY_MS = 2000;

export async function show({ service = "" }) {
  const graph = await get("graph", { namespace: namespace() });
  const health = new Map(graph.services.map((each) => [each.service, each]));
  const rank = (edge) =>
    Math.min(RANKS[toneOf(health.get(edge.service))] ?? 2, RANKS[trafficTone(edge.traffic)] ?? 2);
  // Only the magnitude of the rate counts, so that the lines keep their places.
  const magnitude = (edge) => Math.round(Math.log10(edge.traffic?.rate || 1e-9));
  const inOrder = (edges) => edges.toSorted((a, b) => rank(a) - rank(b) || magnitude(b) - magnitude(a));
  const wanted = service.trim().toLowerCase();
  const touching = (name) => graph.dependencies.filter((each) => [each.consumer, each.service].includes(name));
  // Unlike a service, a consumer can have capitals in its name.
  const names = graph.dependencies.flatMap((each) => [each.consumer, each.service]);
  const exact = names.find((name) => name === service.trim()) ?? names.find((name) => name.toLowerCase() === wanted);
  const isExact = Boolean(exact);
  const matching = isExact
    ? touching(exact)
    : graph.dependencies.filter((each) => each.consumer.toLowerCase().includes(wanted) || each.service.includes(wanted));
  const ranked = inOrder(matching);
  const leastHealthy = ranked.filter((each) => rank(each) === rank(ranked[0]));
  const focus = isExact ? exact : ranked.length > DRAWN_MAX && mostUsed(leastHealthy);
  const around = focus ? touching(focus) : matching;
  const side = (end) => inOrder(around.filter((each) => each[end] === focus)).slice(0, SIDE_MAX);
  const worst = new Set(focus ? [...side("service"), ...side("consumer")] : around);
  const [listed, pager] = paged(ranked);
  return [
    h("h1", title()),
    h(
      "section",
      h(
        "div.row.filters",
        field("service", t("Focus on a service", "聚焦某个服务")),
        wanted && h("a", { href: link("dependencies") }, t("Show all", "显示全部")),
      ),
      h("small", caption(focus, isExact, worst.size, around.length, matching.length)),
      worst.size > 0 &&
        (await drawing(
          around.filter((each) => worst.has(each)),
          health,
          focus,
        )),
    ),
    card(
      t("Dependency list (least healthy first)", "列表（问题最严重的在前）"),
      table(
        [
          { text: t("Consumer", "消费者"), kind: "half" },
          { text: t("Service", "调用的服务"), kind: "half" },
          { text: t("Mutual TLS", "双向 TLS"), kind: "optional" },
          { text: t("Processes", "进程数"), kind: "number.optional" },
          ...figureHeadings(),
        ],
        listed.map((each) => [
          h("a", { href: link("dependencies", { service: each.consumer }) }, each.consumer),
          serviceLink(each.service),
          h(`span.unbroken.${each.mtls === "refused" ? "bad" : ""}`, mtlsText(each.mtls) ?? "–"),
          each.processes || h("span.soft", { title: t("It has reported calls, but does not watch the service.", "它上报过调用，但没有订阅该服务。") }, "–"),
          ...figureCells(each.traffic),
        ]),
        wanted
          ? t("No matching dependencies.", "没有符合条件的依赖。")
          : t(
              "No program watches a service that you have permission to operate, or has reported calls to one in the last five minutes.",
              "在你有权运维的服务中，还没有被程序订阅或在最近五分钟内上报过调用的。",
            ),
      ),
      pager,
    ),
  ];
}

function mostUsed(dependencies) {
  const counts = new Map();
  for (const { service } of dependencies) counts.set(service, (counts.get(service) ?? 0) + 1);
  return [...counts].sort((a, b) => b[1] - a[1])[0][0];
}

const mtlsText = (verdict) =>
  ({ verified: t("verified", "已验证"), "no grant": t("no grant", "未授权"), revoked: t("revoked", "已吊销"), refused: t("refused", "被拒绝") })[verdict];

function caption(focus, isExact, drawn, around, all) {
  if (!focus)
    return t(
      "An arrow leads from a consumer to a service, with its requests per second and errors. A dashed arrow has no current figures, and mTLS marks verified calls. Select a box to see only its neighbors.",
      "箭头从消费者指向服务，并标有每秒请求数和错误率；虚线表示当前没有数据，mTLS 表示调用已验证。点击方框可只看它的上下游。",
    );
  return [
    !isExact && t(`${all} dependencies are too many to draw. `, `${all} 条依赖过多，无法全部绘制。`),
    t("Showing the neighbors of ", "当前显示以下服务的上下游："),
    serviceLink(focus),
    drawn < around && t(` (the ${drawn} least healthy or busiest of ${around})`, `（${around} 条中状态最差或最繁忙的 ${drawn} 条）`),
    t(". Select a box to move there.", "。点击方框可切换。"),
  ];
}

function noteOf({ pickable, instances, traffic, cause }) {
  if (["unreachable", "rejecting"].includes(cause)) return causeText({ cause });
  if (!pickable || !trafficTone(traffic)) return `${pickable} / ${instances} ${t("usable", "可用")}`;
  if (errorTone(traffic)) return `${percentText(traffic.error_rate)} ${t("errors", "错误")}`;
  return overdueText(traffic);
}

function drawing(dependencies, health, focus) {
  const called = new Set(dependencies.map((each) => each.service));
  const box = (name) => {
    const own = health.get(name);
    const isService = own?.instances > 0 || called.has(name);
    return {
      name,
      note: isService ? noteOf(own) : t("consumer only", "仅发起调用"),
      tone: isService ? serviceTone(own) : "soft",
      href: link(isService && name === focus ? "service" : "dependencies", { service: name }),
      isFocus: name === focus,
    };
  };
  const edge = ({ consumer, service, traffic, mtls }) => {
    const errors = traffic?.error_rate > 0 && `${percentText(traffic.error_rate)} ${t("err", "错误")}`;
    const rate = traffic && `${rateText(traffic.rate)}/s`;
    return {
      from: consumer,
      to: service,
      label: [mtls === "verified" ? "mTLS" : mtlsText(mtls), rate, errors || (traffic && hangTone(traffic) && overdueText(traffic))].filter(Boolean).join(", "),
      hint: `${consumer} → ${service}${traffic?.p99_ms ? `, p99 ${latencyText(traffic.p99_ms)}` : ""}`,
      tone: `${health.get(service).pickable && mtls !== "refused" ? trafficTone(traffic) || "soft" : "bad"}.${traffic ? "" : "silent"}`,
    };
  };
  const names = new Set(dependencies.flatMap((each) => [each.consumer, each.service]));
  return drawGraph(title(), [...names].map(box), dependencies.map(edge));
}
