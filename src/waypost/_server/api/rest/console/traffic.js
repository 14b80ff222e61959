// A service's traffic: its current figures, its charts by version, and its consumers.

import { link } from "./api.js";
import { chart, loadCharts } from "./chart.js";
import { h } from "./dom.js";
import {
  errorTone,
  figureCells,
  figureHeadings,
  hangText,
  hangTone,
  latencyText,
  overdueText,
  percentText,
  rateText,
} from "./figures.js";
import { card, choice, paged, table, tile } from "./parts.js";
import { splitText, versionText } from "./split.js";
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
  const { rate, error_rate, errors, requests, p50_ms, p99_ms, is_disputed } = current;
  const latency = (ms) => (ms === null ? "–" : latencyText(ms));
  return [
    tile(titles[0], rateText(rate), t("last 30 s, with retries", "最近 30 秒，含重试")),
    tile(
      titles[1],
      requests ? percentText(error_rate) : "–",
      [t(`${errors} of ${requests} attempts`, `${requests} 次中 ${errors} 次`), is_disputed && t(", disputed", "，有争议")],
      errorTone(current) || (is_disputed ? "warn" : ""),
    ),
    hangTone(current)
      ? tile(titles[2], overdueText(current), `p99 ${latency(p99_ms)}`, hangTone(current))
      : tile(titles[2], latency(p99_ms), `p50 ${latency(p50_ms)}`),
  ];
}

/** Returns the reasons why the figures are missing or may be wrong. */
export function caveats({ is_collected, is_partial, current, versions, consumers }) {
  if (!is_collected)
    return h("p.verdict", t("This node runs with --no-traffic, so it has no traffic figures.", "此节点以 --no-traffic 运行，没有流量数据。"));
  return [
    !versions.length &&
      h(
        "p.verdict",
        t(
          "No consumer has reported calls to this service in the last hour. Only Waypost's Python client sends reports.",
          "最近一小时没有消费者上报对此服务的调用。只有 Waypost 的 Python 客户端会上报。",
        ),
      ),
    current && hangTone(current) && h(`p.verdict.${hangTone(current)}`, hangText(current)),
    current?.is_disputed &&
      h(
        "p.verdict.warn",
        t("The consumers' reports contradict each other, so the totals may hide errors. ", "各消费者的上报相互矛盾，汇总数据可能掩盖错误。"),
        consumers?.length > 0 && t("Compare the consumers below.", "请在下方对比各消费者。"),
      ),
    is_partial &&
      h("p.verdict.warn", t("The figures are incomplete, because the node has reached a memory limit.", "节点已达到内存上限，数据不完整。")),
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
      marks.length > 0 && t("Dashed lines mark deployments and changes to the split. ", "虚线表示部署和分流变更。"),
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
  const change = ({ time_ms, split }) => {
    const { state, version } = split.rollout ?? {};
    const isStep = state === "running";
    return {
      time: time_ms / 1000,
      tone: !state || isStep ? "soft" : state,
      label: isStep ? `${split.shares[version]}%` : stateWord(state ?? "split"),
      text: splitText(split),
    };
  };
  return [...deployments.map(deployment), ...splits.map(change)].sort((a, b) => a.time - b.time);
}

export function consumerCard({ consumers }) {
  if (!consumers?.length) return null;
  const [listed, pager] = paged(consumers, "consumers", 10);
  const row = ({ consumer, current, is_capped }) => [
    [
      h("a", { href: link("dependencies", { service: consumer }) }, consumer),
      is_capped && h("small.warn", t("contradicted by others, so it barely counts", "与其他上报矛盾，几乎不计入")),
    ],
    ...figureCells(current),
  ];
  return card(t("Consumers", "消费者"), table([t("Consumer", "消费者"), ...figureHeadings()], listed.map(row)), pager);
}
