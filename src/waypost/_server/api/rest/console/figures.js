// Formats and rates the traffic figures that consumers report.

import { h } from "./dom.js";
import { t } from "./words.js";

const short = (number) => String(Number(number.toPrecision(number < 100 ? 2 : 3)));
export const rateText = (rate) => (rate >= 1000 ? `${short(rate / 1000)}k` : short(rate));
export const percentText = (share) => (share > 0 && share < 0.0001 ? "<0.01%" : `${short(share * 100)}%`);
export const latencyText = (ms) => (ms >= 1000 ? `${short(ms / 1000)} s` : `${short(ms)} ms`);

/** Rates an error rate as "bad", "warn" or "". The limits match registry/diagnostics/ranking.py. */
export const errorTone = (figures) => (figures?.error_rate >= 0.05 ? "bad" : figures?.error_rate >= 0.01 ? "warn" : "");

export const figureHeadings = (isSortable = false) =>
  [
    [t("Req/s", "请求/秒"), "rate"],
    [t("Errors", "错误率"), "errors"],
    ["p99", "p99"],
  ].map(([text, order]) => ({ text, kind: "number", order: isSortable ? order : undefined }));

/** Returns the cells below `figureHeadings`. Missing reports are never shown as zero. */
export function figureCells(figures) {
  const none = () => h("span.soft", { title: t("no reports", "没有上报") }, "–");
  if (!figures) return [none(), none(), none()];
  const { rate, error_rate, p99_ms, errors, requests, overdue } = figures;
  const p99 = p99_ms === null ? none() : latencyText(p99_ms);
  const waited = t(`${overdue} attempts had no response after 5 s`, `${overdue} 次尝试在 5 秒后仍无响应`);
  const title = t(`${errors} of ${requests} attempts`, `${requests} 次尝试中 ${errors} 次失败`);
  return [
    rateText(rate),
    h(`span.${errorTone(figures) || (error_rate ? "" : "soft")}`, { title }, percentText(error_rate)),
    overdue && p99_ms < 5000 ? h("span.warn", { title: waited }, p99, t(" + overdue", " + 未响应")) : p99,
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
