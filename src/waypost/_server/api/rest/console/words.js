// Localization. Every call to t() takes both the English and the Chinese text, so neither can be missed.

export const isChinese = () => (localStorage.waypostLanguage ?? navigator.language).startsWith("zh");
export const t = (english, chinese) => (isChinese() ? chinese : english);

const STATES = {
  starting: "启动中",
  passing: "健康",
  warning: "警告",
  critical: "故障",
  draining: "摘流中",
  suspect: "疑似失联",
  removed: "已移除",
  leader: "领导者",
  follower: "跟随者",
  candidate: "候选人",
  learner: "学习者",
  member: "成员",
  recovering: "恢复中",
  away: "失联",
};
export const stateWord = (state) => t(state, STATES[state] ?? state);

const OF_DAY = new Intl.DateTimeFormat("sv", { timeStyle: "medium" });
const DAY = new Intl.DateTimeFormat("sv");

/** Formats a timestamp in local time, omitting the date if it is today. */
export function timeText(ms) {
  const day = DAY.format(ms);
  return (day === DAY.format() ? "" : `${day} `) + OF_DAY.format(ms);
}

export const msText = (ms) => `${ms.toFixed(ms < 10 ? 1 : 0)} ms`;
