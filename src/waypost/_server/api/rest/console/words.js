// Localization. Every call to t() takes both the English and the Chinese text, so neither can be missed.

import { h } from "./dom.js";

export const isChinese = () => (localStorage.waypostLanguage ?? navigator.language).startsWith("zh");
export const t = (english, chinese) => (isChinese() ? chinese : english);

/** Joins the console's text and an English one from a node or a program. In Chinese, each gets its own line. */
export function withOriginal(own, original, separator = " ") {
  if (!own || !original) return own || original;
  return isChinese() ? [own, h("span.original", { lang: "en" }, original)] : [own, separator, original];
}

/** Formats a heading with a count, which says so if a filter hides items. `all` is false if it is unknown. */
export function countedText(heading, shown, all) {
  if (shown === all) return `${heading} (${all})`;
  return all === false
    ? t(`${heading} (${shown}, filtered)`, `${heading}（筛选出 ${shown} 个）`)
    : t(`${heading} (${shown} of ${all}, filtered)`, `${heading}（共 ${all} 个，筛选出 ${shown} 个）`);
}

const STATES = {
  starting: "启动中",
  passing: "健康",
  warning: "警告",
  critical: "故障",
  draining: "摘流中",
  suspect: "疑似失联",
  removed: "已移除",
  registered: "已注册",
  degraded: "部分可用",
  down: "不可用",
  running: "进行中",
  paused: "已暂停",
  passed: "已通过",
  not_measured: "未测量",
  promoted: "已直接接受",
  rolled_back: "已回滚",
  aborted: "已中止",
  waiting: "等待实例",
  canceled: "已取消",
  accepted: "已接受",
  canary: "金丝雀",
  rejected: "已拒绝",
  split: "分流",
  calls: "调用设置",
  lost: "已丢失",
  alive: "在线",
  leader: "领导者",
  follower: "跟随者",
  candidate: "候选人",
  learner: "学习者",
  member: "成员",
  recovering: "恢复中",
  away: "失联",
  absent: "未运行",
  succeeded: "成功",
  failed: "失败",
  "never ran": "从未运行",
  overdue: "逾期未结束",
  missed: "未按时启动",
  active: "主用",
  standby: "备用",
  unknown: "未知",
  missing: "缺失",
  unrecorded: "未记录",
  deploying: "部署中",
  healthy: "健康",
  crashing: "反复崩溃",
  unhealthy: "不健康",
  silent: "疑似失联",
  scheduled: "已排期",
  done: "已完成",
};
export const stateWord = (state) => t(state.replace("_", " "), STATES[state] ?? state);
/** Returns the role of a singleton's replica. Must match `role_of` in native/programs.py. */
export const roleWord = (replica) => stateWord(replica.is_unconfirmed ? "unknown" : replica.is_standby ? "standby" : "active");

const OF_DAY = new Intl.DateTimeFormat("sv", { timeStyle: "medium" });
const DAY = new Intl.DateTimeFormat("sv");

/** Formats a timestamp in local time, omitting the date if it is today. */
export function timeText(ms) {
  const day = DAY.format(ms);
  return (day === DAY.format() ? "" : `${day} `) + OF_DAY.format(ms);
}

export const msText = (ms) => `${ms.toFixed(ms < 10 ? 1 : 0)} ms`;

/** Formats a duration in one unit, as in "90 min". */
export function durationText(seconds) {
  if (seconds < 120) return `${Math.round(seconds)} ${t("s", "秒")}`;
  if (seconds < 7200) return `${Math.round(seconds / 60)} ${t("min", "分钟")}`;
  if (seconds < 172800) return `${Math.round(seconds / 3600)} ${t("h", "小时")}`;
  return `${Math.round(seconds / 86400)} ${t("days", "天")}`;
}

export function bytesText(bytes) {
  const power = Math.min(4, Math.floor(Math.log2(bytes || 1) / 10));
  const value = bytes / 1024 ** power;
  return `${value.toFixed(value < 10 ? 1 : 0)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}
