// Translates the reasons that the registry itself writes. They arrive in English, in the same field as those of
// programs, because the nodes store them as text. A reason that is not listed here stays in the original.

import { isChinese, stateWord, withOriginal } from "./words.js";

const PHRASES = new Map([
  ["deregistered", "已注销"],
  ["session ended", "会话已结束"],
  ["drain requested", "已请求摘流"],
  ["drained by an operator", "已被运维人员摘流"],
  ["connection lost", "连接断开"],
  ["lease expired", "租约过期"],
  ["lease expired: its port is closed", "租约过期：端口已关闭"],
  ["another service has taken its address", "其地址已被另一个服务占用"],
  ["a deploy has removed the program from its machine", "部署已将该程序从其机器上移除"],

  // `SILENCE_TEXTS` in json_views.py.
  ["connection lost or lease expired", "连接断开或租约过期"],
  ["TTL check expired", "TTL 检查已过期"],
  ["agent silent or check cannot connect", "agent 失联或检查无法连接"],
  ["check timed out", "检查超时"],
  ["restored from a backup", "从备份恢复"],

  // The rows that evict, in the table of eviction.py.
  ["Another instance has registered its address since it was last heard", "失联后，另一个实例注册了它的地址"],
  ["Its login was revoked", "其登录已被撤销"],
  ["It is the service's only usable instance, and its own TTL check has expired", "它是唯一的可用实例，且其 TTL 检查已过期"],
  ["It is starting, draining or critical", "它处于启动中、摘流中或故障状态"],
  ["Its version has at least as many heard instances as silent ones", "同版本中在线的实例不少于失联的实例"],
  ["A version with a larger share has a heard instance", "流量占比更大的版本仍有在线实例"],
  ["It comes from a backup, and the service has a heard instance", "它来自备份，而该服务已有在线实例"],
  ["It has been silent for the hold time", "失联时间已达到保留时限"],

  // The link to another site.
  ["The link has not connected yet.", "链路尚未连通。"],
  ["The site is not responding.", "该站点没有响应。"],
]);

const check = (id, node) => (node ? `机器 ${node} 的检查 ${id}` : `检查 ${id}`);

// Each function returns the translation, and the part that stays in the original.
const PATTERNS = [
  [/^check ('.+?')(?: of node ('.+'))? is (\w+)$/, (id, node, state) => [`${check(id, node)} 状态为${stateWord(state)}`]],
  [/^check ('.+?')(?: of node ('.+'))? has not run yet$/, (id, node) => [`${check(id, node)} 尚未运行`]],
  [/^check ('.+') stayed critical$/, (id) => [`${check(id)} 持续故障`]],
  [/^lease expired: silent for ([\d.]+) s\. (.+)\.$/, (seconds, why) => after(`租约过期：已失联 ${seconds} 秒`, why)],
  [/^crashed: (.+)$/, (how) => after("已崩溃", how)],
  [/^exited with code (\d+)$/, (code) => [`退出码 ${code}`]],
  [/^was killed by signal (\w+)$/, (signal) => [`被信号 ${signal} 终止`]],
  [/^The site's node (.+) has lost quorum\.$/, (node) => [`该站点的节点 ${node} 已失去多数派。`]],
];

/** Returns the Chinese text of a reason, or "", and the part of the reason that has none. */
export function translated(reason) {
  if (!isChinese()) return ["", reason];
  if (PHRASES.has(reason)) return [PHRASES.get(reason), ""];
  for (const [pattern, translate] of PATTERNS) {
    const match = reason.match(pattern);
    if (match) return translate(...match.slice(1));
  }
  return ["", reason];
}

function after(own, reason) {
  const [chinese, rest] = translated(reason);
  return [[own, chinese].filter(Boolean).join("；"), rest];
}

/** Joins the console's own text, which may be empty, and a reason. */
export const withReason = (own, reason) => withOriginal(...after(own, reason), "; ");
