// Formats and rates the traffic figures that consumers and providers report.

import { h } from "./dom.js";
import { t } from "./words.js";

const short = (number) => String(Number(number.toPrecision(number < 100 ? 2 : 3)));
export const rateText = (rate) => (rate >= 1000 ? `${short(rate / 1000)}k` : short(rate));
export const percentText = (share) => (share > 0 && share < 0.0001 ? "<0.01%" : `${short(share * 100)}%`);
export const latencyText = (ms) => (Math.round(ms) >= 1000 ? `${short(ms / 1000)} s` : `${short(ms)} ms`);

// A tone is "bad", "warn" or "". The node decides the levels.
const TONES = { failing: "bad", impaired: "warn" };
export const errorTone = ({ error_level }) => TONES[error_level] ?? "";
export const hangTone = ({ hang_level }) => TONES[hang_level] ?? "";

/** Returns true if the figures count only TCP connections, whose calls cannot be seen. */
export const hidesCalls = ({ sources }) => sources.join() === "tcp";
export const hasSuccesses = (figures) => figures && figures.requests > figures.errors && !hidesCalls(figures);
const unseenText = () => t("The calls inside TCP connections cannot be seen.", "无法看到 TCP 连接内部的调用。");

/** Returns the worst tone of the figures, which may be missing. */
export function trafficTone(figures) {
  const tones = figures ? [errorTone(figures), hangTone(figures)] : [];
  return ["bad", "warn"].find((each) => tones.includes(each)) ?? "";
}

export const overdueText = ({ overdue }) => t(`${overdue} overdue`, `${overdue} 次未响应`);
export const hangText = ({ overdue }) =>
  t(`Calls hang: ${overdue} had no response after 5 seconds.`, `调用挂起：${overdue} 次尝试在 5 秒后仍无响应。`);

const unaccountedText = (share) => `${Math.round(share * 100)}%`;
export const sourcesText = ({ sources, unaccounted }) =>
  sources.join(", ") +
  (unaccounted === null ? "" : t(`, ${unaccountedText(unaccounted)} unaccounted`, `，${unaccountedText(unaccounted)} 无消费者上报`));

/** Explains which calls the figures cover. */
export const coverageText = (figures) => (figures.sources.length ? sourcedText(figures) : t("No new calls.", "没有新的调用。"));
const sourcedText = ({ sources, unaccounted }) =>
  t(`Sources: ${sources.join(", ")}. `, `数据来源：${sources.join("、")}。`) +
  (hidesCalls({ sources })
    ? unseenText()
    : unaccounted === null
    ? t("No provider reports, so the calls of other consumers are missing.", "提供者没有上报，因此不含其他消费者的调用。")
    : unaccounted < 0.005
    ? t("No calls from other callers have been found.", "未发现其他调用方的请求。")
    : t(
        `Callers that do not report send ${unaccountedText(unaccounted)} of the requests.`,
        `提供者处理的请求中有 ${unaccountedText(unaccounted)} 没有消费者上报。`,
      ));

/** Returns the statuses with their counts, the most frequent first. JavaScript would sort "503" by its number. */
export const statusesOf = ({ statuses }) =>
  Object.entries(statuses).sort(([a, x], [b, y]) => isClientError(a) - isClientError(b) || y - x);

// The rule matches _base/protocol/reports/statuses.py.
export const isClientError = (status) =>
  !/^(5\d\d|429|[a-z_]+|DATA_LOSS|DEADLINE_EXCEEDED|INTERNAL|RESOURCE_EXHAUSTED|UNAVAILABLE|UNKNOWN)$/.test(status);

export const statusesText = (figures) =>
  statusesOf(figures)
    .map(([status, count]) => `${status} (${count})`)
    .join(", ");

/** Describes the failures of a route, as in "41 × 503". */
export const failuresText = (route) =>
  statusesOf(route)
    .map(([status, count]) => `${count} × ${status}`)
    .join(", ") || String(route.failures);

/** The overview can be sorted, and on a phone it omits the rate to make room for the names. */
export const figureHeadings = (isOverview = false) =>
  [
    [t("Req/s", "请求/秒"), "rate", isOverview ? "number.optional" : "number"],
    [t("Errors", "错误率"), "errors"],
    ["p99", "p99"],
  ].map(([text, order, kind = "number"]) => ({ text, kind, order: isOverview ? order : undefined }));

/** Returns the cells below `figureHeadings`. Missing reports are never shown as zero. */
export function figureCells(figures) {
  const isUnseen = figures && (hidesCalls(figures) || !figures.sources.length);
  const none = () => h("span.soft", { title: isUnseen ? coverageText(figures) : t("no reports", "没有上报") }, "–");
  if (!figures) return [none(), none(), none()];
  const { rate, error_rate, p99_ms, errors, requests } = figures;
  const p99 = p99_ms === null ? none() : latencyText(p99_ms);
  const counts = t(`${errors} of ${requests} attempts`, `${requests} 次尝试中 ${errors} 次失败`);
  const title = [counts, statusesText(figures)].filter(Boolean).join("\n");
  return [
    h("span", { title: coverageText(figures) }, rateText(rate)),
    error_rate !== null ? h(`span.${errorTone(figures) || (error_rate ? "" : "soft")}`, { title }, percentText(error_rate)) : none(),
    [p99, figures.hang_level && h(`small.${hangTone(figures) || "soft"}`, { title: hangText(figures) }, overdueText(figures))],
  ];
}

/** Draws a small line whose baseline is zero. A null value leaves a gap. */
export function sparkline(values) {
  const [width, height] = [120, 16];
  const top = Math.max(...values) || 1;
  const x = (at) => ((at * width) / (values.length - 1)).toFixed(1);
  const y = (value) => (height - ((height - 2) * value) / top).toFixed(1);
  const line = values.map((value, at) =>
    value === null ? "" : values[at - 1] == null ? `M${x(at)} ${y(value)}h0` : `L${x(at)} ${y(value)}`,
  );
  const area = values.map((value, at) =>
    value === null || values[at - 1] == null
      ? ""
      : `M${x(at - 1)} ${height}V${y(values[at - 1])}L${x(at)} ${y(value)}V${height}z`,
  );
  const label = t(`Requests per second, at most ${rateText(top)}`, `每秒请求数，最高 ${rateText(top)}`);
  return h(
    "svg.sparkline",
    { viewBox: `0 0 ${width} ${height}`, role: "img", "aria-label": label },
    h("title", label),
    h("path.area", { d: area.join("") }),
    h("path", { d: line.join("") }),
  );
}
