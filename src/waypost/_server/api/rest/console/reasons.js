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

  // The outputs that deadlines.py gives to a silent check.
  ["Agent not live or unreachable", "agent 未运行或无法连接"],

  // `_why_share` in rollouts/explanations.py.
  ["It has no usable instance.", "它没有可用实例。"],
  ["No version with a share of the split has a usable instance.", "分流中有份额的版本都没有可用实例。"],
  ["No accepted version has a usable instance.", "已接受的版本都没有可用实例。"],
  ["A rejected version gets calls only if no other version has a usable instance.", "只有其他版本都没有可用实例时，被拒绝的版本才会接收调用。"],
  ["A canary never gets more than its share of the healthy instances.", "金丝雀的份额不会超过它在健康实例中的占比。"],
  ["Its instances are suspect, and another version has healthy ones.", "它的实例疑似失联，而另一个版本有健康的实例。"],
  ["The accepted versions share the remaining calls.", "其余调用由已接受的版本分担。"],
  ["Calls follow the instances.", "调用按实例分配。"],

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
  [/^TTL expired after ([\d.]+) s without a report\.(?: Last output: (.*))?$/s, (seconds, last = "") => [`TTL 已过期：${seconds} 秒内没有上报${last && "，上次输出："}`, last]],
  [/^The split gives it ([\d.]+%)\.$/, (share) => [`分流给它的份额为 ${share}。`]],
  [/^It gets more than its step of ([\d.]+%), because old instances have gone\.$/, (step) => [`旧实例已减少，因此它的份额超过了当前步骤的 ${step}。`]],
  [/^Step (\d+) of its rollout allows ([\d.]+%)\.$/, (step, share) => [`发布的第 ${step} 步允许 ${share}。`]],
  [/^The site's node (.+) has lost quorum\.$/, (node) => [`该站点的节点 ${node} 已失去多数派。`]],
];

/** Returns the Chinese text of a reason, or "", and the part of the reason that has none. */
export function translated(reason = "") {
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

// The kinds in problems.py.
const PROBLEMS = {
  NoQuorum: "没有多数派",
  MemberDown: "有成员没有响应",
  MemberBehind: "有成员的数据落后",
  FrequentElections: "选举过于频繁",
  ClockSkew: "节点时钟不一致",
  SlowDisk: "磁盘缓慢",
  DiskLow: "磁盘空间不足",
  DiskFull: "磁盘已满",
  SnapshotFailing: "无法保存快照",
  AuditLogFailing: "无法写入审计日志",
  EtcdFailing: "etcd 出现问题",
  FewFilesLeft: "文件描述符即将用尽",
  ChecksBehind: "健康检查未能按时运行",
  ComponentDown: "有组件出现故障",
  ServiceDown: "服务不可用",
  ServiceDegraded: "服务部分可用",
  CallsFailing: "调用失败",
  AddressTaken: "实例的地址被占用",
  WorkerDown: "后台进程不可用",
  WorkerDegraded: "后台进程部分可用",
  JobFailed: "任务失败",
  JobOverdue: "任务逾期未结束",
  JobMissed: "任务未按时启动",
  ReplicaMissing: "有副本缺失",
  ReplicaUnrecorded: "有未记录的副本",
  ProgramStopped: "有程序已停止",
  MountLost: "挂载丢失",
  RolloutRolledBack: "发布已回滚或中止",
  RolloutPaused: "发布已暂停",
  RolloutStuck: "发布没有进展",
  InstancesUnused: "有实例未被使用",
  LeasesExpiring: "大量租约过期",
  AgentDown: "有代理失联",
  BackupOverdue: "备份逾期",
  NotificationsFailing: "通知发送失败",
  CredentialEnding: "凭据即将或已经过期",
  InsecureAccess: "存在不安全的访问",
  DnsRefused: "DNS 查询被拒绝",
  MtlsUnconfirmed: "双向 TLS 尚未确认",
  MtlsNotEnforced: "双向 TLS 未强制执行",
  LoginFailing: "登录失败",
  SiteLinkDown: "站点链路中断",
  UpgradeUnfinished: "升级尚未完成",
};

/** Returns the Chinese title of a kind of problem, or nothing in English. */
export const problemTitle = (kind) => isChinese() && PROBLEMS[kind];

/** Returns a problem's message. In Chinese, its kind comes first, because only the message has the details. */
export function problemText({ kind, service, message }) {
  const headline = problemTitle(kind);
  return withOriginal(headline && (service ? `${headline}：${service}` : headline), message);
}
