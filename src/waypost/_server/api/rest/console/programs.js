// The table of workers and jobs on the overview page.

import { h } from "./dom.js";
import { card, paged, table, time } from "./parts.js";
import { roleWord, stateWord, t, withOriginal } from "./words.js";

const TONES = {
  running: "good",
  succeeded: "good",
  degraded: "warn",
  down: "bad",
  failed: "bad",
  overdue: "bad",
  missed: "bad",
};

// The node explains these states in English, which follows the summary.
const CHINESE_NOTES = {
  degraded: "有副本缺失或出现故障。",
  down: "没有持续工作的副本。",
  failed: "最近一次运行失败。",
  overdue: "本次运行尚未结束，下一次运行已到期。",
  missed: "计划的运行已过期五分钟以上，仍未启动。",
  paused: "已设置 replicas = 0。",
};

export function programCard(programs) {
  const [page, pager] = paged(programs, "programs");
  const headings = [
    t("Name", "名称"),
    t("Kind", "类型"),
    t("State", "状态"),
    t("Running", "运行中"),
    t("Versions", "版本"),
    t("Hosts", "主机"),
    t("Notes", "备注"),
  ];
  return programs.length > 0 && card(t("Workers and jobs", "后台进程与任务"), table(headings, page.map(row)), pager);
}

function row({ name, kind, label, why, running, min_instances: minimum, runs, is_singleton: isSingleton }) {
  const isWorker = kind === "worker";
  const ended = runs.find((each) => each.state !== "running");
  const shown = isWorker || !ended ? runs.filter((each) => each.state === "running") : [ended];
  const distinct = (field) => [...new Set(shown.map((each) => each[field]).filter(Boolean))].sort().join(", ") || "–";
  const active = shown.filter((each) => !each.is_standby && !each.is_unconfirmed);
  const note = why ? withOriginal(t("", CHINESE_NOTES[label]), why) : isWorker && workerNote(active, ended);
  return [
    h("strong", name),
    isWorker ? t("worker", "后台进程") : t("job", "任务"),
    h(`span.badge.${TONES[label] ?? "soft"}`, stateText(label, running)),
    running < minimum ? t(`${running}, needs ${minimum}`, `${running}，需要 ${minimum}`) : `${running}`,
    distinct("version"),
    isWorker && isSingleton ? rolesText(shown) : distinct("host"),
    [!isWorker && ended && [time(ended.time_ms), " "], h("span.soft", note)],
  ];
}

/** Lists the hosts of a singleton's replicas, the active one first. */
function rolesText(replicas) {
  const sorted = replicas.toSorted((a, b) => a.is_standby - b.is_standby || a.host.localeCompare(b.host));
  return sorted.map((each) => `${each.host} (${roleWord(each)})`).join(", ") || "–";
}

function stateText(state, running) {
  if (state === "never ran" && running) return t("first run", "首次运行中");
  return state === "running" ? t(state, "运行中") : stateWord(state);
}

/** Describes a worker without a problem by its newest replica, and by its last failure. */
function workerNote(replicas, ended) {
  const newest = replicas.at(-1);
  const since = replicas.length > 1 ? t("Newest replica running since ", "最新副本启动于 ") : t("Running since ", "启动于 ");
  return [
    newest && [since, time(newest.time_ms), t(". ", "。")],
    ended?.state === "failed" && withOriginal([t("Last failure: ", "上次故障："), time(ended.time_ms)], t(`(${ended.failure}).`, ended.failure)),
  ];
}
