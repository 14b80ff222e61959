// A service's traffic: its current figures, its charts by version, and its consumers.

import { link } from "./api.js";
import { chart, loadCharts } from "./chart.js";
import { h } from "./dom.js";
import {
  coverageText,
  errorTone,
  failuresText,
  figureCells,
  figureHeadings,
  hangText,
  hangTone,
  hidesCalls,
  isClientError,
  latencyText,
  overdueText,
  percentText,
  rateText,
  statusesOf,
  statusesText,
} from "./figures.js";
import { card, choice, instanceLink, paged, serviceLink, table, tile } from "./parts.js";
import { phaseOf, splitText, versionText } from "./split.js";
import { stateWord, t, timeText } from "./words.js";

const MINUTES = ["5", "15", "60"];
const STEPS_MIN = 12; // A node that has just started still gets an axis of two minutes.

export const rangeChoice = (minutes) =>
  choice(
    "minutes",
    t("Last", "最近"),
    MINUTES.map((each) => [each, t(`${each} minutes`, `${each} 分钟`)]),
    minutes,
  );

export function trafficTiles(current) {
  const titles = [t("Requests per second", "每秒请求数"), t("Errors", "错误率"), t("Latency (p99)", "延迟（p99）")];
  if (!current) return titles.map((title) => tile(title, "–", t("no reports", "没有上报"), "soft"));
  const { rate, error_rate, errors, requests, p50_ms, p99_ms } = current;
  const rejected = statusesOf(current).reduce((sum, [status, count]) => sum + (isClientError(status) ? count : 0), 0);
  const latency = (ms) => (ms === null ? "–" : latencyText(ms));
  return [
    tile(
      titles[0],
      rateText(rate),
      current.sources.length ? t("last 30 s, with retries", "最近 30 秒，含重试") : t("no new calls", "没有新的调用"),
    ),
    tile(
      titles[1],
      error_rate === null ? "–" : percentText(error_rate),
      (hidesCalls(current)
        ? t(`${errors} of ${requests} connections`, `${requests} 个连接中 ${errors} 个`)
        : t(`${errors} of ${requests} attempts`, `${requests} 次中 ${errors} 次`)) +
        (rejected ? t(`, and ${rejected} rejected`, `，另有 ${rejected} 次被拒绝`) : ""),
      errorTone(current),
    ),
    current.hang_level
      ? tile(titles[2], overdueText(current), `p99 ${latency(p99_ms)}`, hangTone(current))
      : tile(titles[2], latency(p99_ms), `p50 ${latency(p50_ms)}`),
  ];
}

/** Says whether an instance that has no current calls, or is drained, is known to get none. */
export function lastCallNote(last, since_ms, hasCalls) {
  const [time, since] = [timeText(last?.time_ms ?? 0), timeText(since_ms)];
  const when = last?.time_ms
    ? t(`The last call was reported at ${time}. `, `最后一次调用上报于 ${time}。`)
    : t(`No call has been reported since this node started at ${since}. `, `此节点自 ${since} 启动以来没有收到调用上报。`);
  const verdicts = {
    provider: t("The instance itself reports its calls, and has had no new one.", "实例自行上报其调用，此后没有新的调用。"),
    callers: t(
      "The callers that report now call only other instances. Other callers cannot be seen.",
      "上报的调用方目前只调用其他实例。无法看到其他调用方。",
    ),
  };
  const unknown = t("Nobody reports whether the instance gets calls now.", "目前没有上报能说明该实例是否仍被调用。");
  return h("p.verdict.last-call", when, verdicts[last?.idle_by] ?? (!hasCalls && unknown));
}

/** Returns the reasons why the figures are missing or may be wrong. */
export function caveats({ is_partial, current }) {
  return [
    !current &&
      h(
        "p.verdict",
        t(
          "This service is not measured now, so its calls may be failing. Reports come from Python consumers, the local proxy, the server hooks, Envoy, gRPC clients and 'waypost report'.",
          "此服务目前未被测量，其调用可能正在失败。上报来自 Python 消费者、本地代理、服务端钩子、Envoy、gRPC 客户端和 waypost report。",
        ),
      ),
    current && h("small", coverageText(current)),
    current?.hang_level && h(`p.verdict.${hangTone(current) || "soft"}`, hangText(current)),
    is_partial &&
      h("p.verdict.warn", t("The figures are incomplete, because the node has reached a limit.", "节点已达到上限，数据不完整。")),
  ];
}

/** Returns the charts of the last `minutes`. `toneOf` returns the CSS class of a version. */
export async function charts(traffic, releases, minutes, toneOf) {
  const { start_ms, step_ms, since_ms, series: total } = traffic;
  if (!traffic.versions.length) return null;
  await loadCharts();
  const length = total.rate.length;
  const known = Math.max(STEPS_MIN, length - Math.floor((since_ms - start_ms) / step_ms));
  const first = Math.max(0, length - Math.min(known, (minutes * 60000) / step_ms));
  const times = total.rate.map((_, at) => (start_ms + (at + 1) * step_ms) / 1000).slice(first);
  const marks = marksOf(releases, toneOf).filter((each) => each.time >= times[0]);
  const versions = traffic.versions.filter((each) => each.series.rate.slice(first).some(Boolean));
  // While other versions have reports, a version without any has no calls.
  const rates = ({ rate }) => {
    const began = rate.findIndex(Boolean);
    return rate.map((value, at) => value ?? (at >= began - 1 && total.rate[at] !== null ? 0 : null));
  };
  const draw = (title, pick, format, topMin) => {
    const line = ({ version, series }) => ({
      label: versionText(version),
      tone: toneOf(version),
      values: pick(series).slice(first),
    });
    return chart({ title, times, series: versions.map(line), marks, format, topMin });
  };
  const since = timeText(since_ms);
  return [
    h(
      "div.charts",
      draw(t("Requests per second", "每秒请求数"), rates, rateText, 1),
      draw(t("Errors", "错误率"), (series) => series.error_rate, percentText, 0.02),
      draw(t("Latency (p99)", "延迟（p99）"), (series) => series.p99_ms, latencyText, 1),
    ),
    h(
      "small",
      marks.length > 0 && t("Dashed lines mark deployments, rollouts and splits. ", "虚线表示部署、发布和分流。"),
      known * step_ms < minutes * 60000 &&
        t(`This node has collected reports since its start at ${since}.`, `此节点自 ${since} 启动后开始收集上报。`),
    ),
  ];
}

function marksOf({ deployments, splits }, toneOf) {
  const deployment = ({ time_ms, version }) => ({
    time: time_ms / 1000,
    tone: toneOf(version),
    label: t(`${version} deployed`, `部署 ${version}`),
    text: t(`first instance of ${version}`, `${version} 的首个实例`),
  });
  const change = ({ time_ms, split, why }) => {
    const phase = split.rollout ? phaseOf(split.rollout) : "split";
    return {
      time: time_ms / 1000,
      tone: ["split", "waiting", "running"].includes(phase) ? "soft" : phase,
      label: phase === "running" ? `≤${split.rollout.limit}%` : stateWord(phase),
      text: why || splitText(split),
    };
  };
  return [...deployments.map(deployment), ...splits.map(change)].sort((a, b) => a.time - b.time);
}

export function consumerCard({ consumers }) {
  if (!consumers?.length) return null;
  const [listed, pager] = paged(consumers, "consumers", 10);
  const row = ({ consumer, current }) => [
    h("a", { href: link("dependencies", { service: consumer }) }, consumer),
    current.sources.join(", "),
    ...figureCells(current),
  ];
  const headings = [t("Consumer", "消费者"), { text: t("Sources", "数据来源"), kind: "optional" }, ...figureHeadings()];
  return card(t("Consumers", "消费者"), table(headings, listed.map(row)), pager);
}

/** Returns the card with the routes that fail most, or null if there are none. */
export function routeCard(all, withService = false) {
  const routes = (all ?? []).filter((each) => !each.is_gone);
  if (!routes.length) return null;
  const name = ({ route, is_remainder }) =>
    route
      ? [is_remainder && h("span.soft", t("other routes like ", "其他类似的路由：")), h("code", route)]
      : h("span.soft", t("all other routes", "所有其他路由"));
  const omitted = new Map(routes.filter((each) => each.more).map((each) => [each.service, each.more]));
  const note = ([service, more]) =>
    h("p", h("a", { href: link("service", { service }) }, t(`and ${more} more of ${service}`, `${service} 还有 ${more} 条`)));
  const row = (each) => [
    ...(withService ? [serviceLink(each.service)] : []),
    name(each),
    failuresText(each),
    [each.instances.map((id) => [instanceLink({ service: each.service, id }), " "]), each.has_more_instances && "…"],
    each.version,
    `${timeText(each.first_ms)} – ${timeText(each.last_ms)}`,
  ];
  const headings = [
    ...(withService ? [t("Service", "服务")] : []),
    t("Route", "路由"),
    t("Failures", "失败次数"),
    t("Instances", "实例"),
    { text: t("Version", "版本"), kind: "optional" },
    { text: t("Time", "时间"), kind: "optional" },
  ];
  return h("section.routes", h("h2", t("Failing routes", "失败的路由")), table(headings, routes.map(row)), [...omitted].map(note));
}

const meaningOf = (status) =>
  ({
    no_instance: t("The call found no instance.", "调用没有找到实例。"),
    connect: t("The consumer could not connect.", "消费者无法建立连接。"),
    reset: t("The connection broke.", "连接中断。"),
    timeout: t("The response did not arrive in time.", "响应超时。"),
    canceled: t("The caller stopped waiting.", "调用方停止了等待。"),
    exception: t("The code raised an exception.", "代码抛出了异常。"),
    unknown: t("The source does not say why.", "数据来源未说明原因。"),
  })[status] ?? (isClientError(status) ? t("A client error, which is no failure.", "客户端错误，不计为失败。") : "");

/** Returns the card that says why calls fail, or null if all succeed. */
export function statusCard({ current, providers }) {
  if (!current || !statusesOf(current).length) return null;
  const row = ([status, count]) => [
    h(`span.${isClientError(status) ? "soft" : errorTone(current)}`, status),
    count,
    percentText(count / (current.requests || count)),
    h("span.soft", meaningOf(status)),
  ];
  const numbers = [t("Attempts", "次数"), t("Share", "占比")].map((text) => ({ text, kind: "number" }));
  const own = providers && current.sources.length > 1 && statusesText(providers);
  return card(
    t("Errors by status", "按状态统计的错误"),
    table([t("Status", "状态"), ...numbers, { text: t("Meaning", "含义"), kind: "optional" }], statusesOf(current).map(row)),
    own && h("small", t(`The providers themselves report: ${own}`, `提供者自己上报的是：${own}`)),
  );
}
