// The cluster page, which shows the nodes, the sites and the agents.

import { get, link, session } from "./api.js";
import * as consensus from "./consensus.js";
import { h } from "./dom.js";
import { badge, card, PAGE_SIZE, pager, problemList, table, tile } from "./parts.js";
import { sitesCard } from "./site.js";
import { bytesText, durationText, msText, t } from "./words.js";

export const title = () => t("Cluster", "集群");

export async function show({ offset }, overview) {
  const report = await get("cluster", { offset, limit: PAGE_SIZE });
  const { status } = overview;
  return [
    h(
      "div.heading",
      h("h1", title()),
      status.engine !== "etcd" && h("a", { href: link("consensus") }, t("How elections and writes work", "选举与写入的原理")),
    ),
    problemList(status.problems, status),
    h("div.tiles", writeTiles(overview), versionTile(status, report), backupTile(report), agentTile(status, report)),
    card(t("Nodes", "节点"), nodeTable(report, status), session.isDemo && consensus.killing(report.members)),
    Boolean(status.sites) && sitesCard(status.sites),
    card(t("Agents", "代理"), agentTable(report.agents), pager("offset", report.agent_count)),
  ];
}

const unknown = () => t("unknown", "未知");
const namesOf = (members) => members.map((each) => each.name).join(", ");
const noResponse = (members) => members.length > 0 && t(`no response from ${namesOf(members)}`, `${namesOf(members)} 没有响应`);
const notes = (...texts) => texts.filter(Boolean).join(" · ");

/** Creates a tile for a figure of the registry's data, which may be outdated while the node applies no writes. */
export const lastKnownTile = ({ writable }, heading, value, note, tone) =>
  writable ? tile(heading, value, note, tone) : tile(heading, unknown(), t(`last known: ${value}`, `最后已知：${value}`), "soft");

/** Returns the tiles that show whether this node accepts writes, and how many members respond to it. */
export function writeTiles({ status, members, quorum }) {
  const all = status.members.length;
  const up = members.filter((each) => each.votes && each.role !== "away").length;
  const away = members.filter((each) => each.votes && each.role === "away");
  const leader = notes(status.engine, `${t("leader", "领导者")} ${status.leader || unknown()}`);
  const writes = (...content) => tile(t("Writes", "写入"), ...content);
  return [
    !status.writable
      ? writes(t("rejected", "被拒绝"), notes(t(`by node ${status.node}`, `节点 ${status.node}`), leader), "bad")
      : members.length > 0 && up < quorum // The leader may still reach the members that this node cannot.
        ? writes(unknown(), leader, "warn")
        : writes(t("accepted", "正常"), leader, "good"),
    members.length > 0 &&
      tile(
        t("Members up", "在线成员"),
        `${up} / ${all}`,
        notes(quorum > 0 && t(`writes require ${quorum}`, `写入需要 ${quorum} 个（多数派）`), noResponse(away)),
        up < quorum ? "bad" : up < all ? "warn" : "good",
      ),
  ];
}

function versionTile({ builds, cluster_version }, { members }) {
  const silent = namesOf(members.filter(({ name }) => !Object.hasOwn(builds, name)));
  const versions = new Set(Object.values(builds).map((each) => each.version));
  return tile(
    t("Version", "版本"),
    versions.size > 1 ? t("mixed", "不一致") : [...versions][0].split("+")[0],
    notes(`${t("cluster version", "集群版本")} ${cluster_version}`, silent && t(`unknown on ${silent}`, `${silent} 的版本未知`)),
    versions.size > 1 ? "warn" : "",
  );
}

const agoText = (seconds) => t(`${durationText(seconds)} ago`, `${durationText(seconds)}前`);
const failsToBackUp = ({ problems }) => problems.some((each) => each.kind === "BackupOverdue");

function backupTile({ members, details }) {
  const silence = noResponse(members.filter(({ name }) => !Object.hasOwn(details, name)));
  const nodes = Object.values(details).filter((each) => each.backups);
  const heading = t("Latest backup", "最近的备份");
  const age = Math.min(...nodes.map((each) => each.backups.age_s ?? Infinity));
  if (silence && age === Infinity) return tile(heading, unknown(), silence, nodes.some(failsToBackUp) ? "bad" : "soft");
  if (!nodes.length)
    return tile(heading, t("not scheduled", "未安排"), t("see --backup-dir", "参见 --backup-dir"), "soft");
  const every = durationText(Math.min(...nodes.map((each) => each.backups.every_s)));
  return tile(
    heading,
    age === Infinity ? t("none yet", "暂无") : agoText(age),
    notes(t(`every ${every}`, `每 ${every}一次`), silence),
    nodes.some(failsToBackUp) ? "bad" : age === Infinity ? "warn" : "good",
  );
}

const agentTile = (status, { agent_count: all, agents_down: down }) =>
  all > 0 && lastKnownTile(status, t("Agents up", "在线代理"), `${all - down} / ${all}`, "", down ? "warn" : "good");

// The cells for the details that a node reports about itself.
const DETAILS = [
  (own) => (own.disk_bytes ? disk(own) : "–"),
  (own) => (own.sync_ms ? h(`span.${hasProblem(own.problems, "SlowDisk") ? "warn" : ""}`, msText(own.sync_ms)) : "–"),
  (own) =>
    own.backups
      ? h(`span.${failsToBackUp(own) ? "bad" : ""}`, own.backups.age_s === null ? t("none yet", "暂无") : agoText(own.backups.age_s))
      : "–",
  (own) => own.connections,
  (own) => durationText(own.uptime_s),
];

function nodeTable({ members, details }, { builds }) {
  const row = ({ name, role, votes, lag, unready_reason }) => {
    const own = Object.hasOwn(details, name) && details[name];
    const missing = () => h("span.soft", unknown());
    return [
      [h("strong", name), !votes && h("small", t("does not vote", "不参与投票"))],
      [badge(role), h("small", unready_reason)],
      builds[name]?.version ?? missing(),
      lag ?? missing(),
      ...DETAILS.map((cell) => (own ? cell(own) : missing())),
    ];
  };
  const headings = [
    t("Node", "节点"),
    t("Role", "角色"),
    t("Version", "版本"),
    t("Lag (entries)", "落后条目数"),
    t("Disk", "磁盘"),
    t("Disk sync (median)", "落盘耗时（中位数）"),
    t("Backup", "备份"),
    t("Connections", "连接数"),
    t("Uptime", "运行时长"),
  ];
  return table(headings, members.map(row));
}

const hasProblem = (problems, kind) => problems.some((each) => each.kind === kind);

function disk({ disk_bytes: all, disk_free_bytes: free, problems }) {
  const text = t(`${bytesText(free)} free of ${bytesText(all)}`, `剩余 ${bytesText(free)}，共 ${bytesText(all)}`);
  return h(`span.${hasProblem(problems, "DiskLow") ? "warn" : ""}`, text);
}

const agentTable = (agents) =>
  table(
    [t("Machine", "机器"), t("Address", "地址"), t("State", "状态")],
    agents.map(({ name, address, is_alive, for_ms }) => [
      name,
      address,
      [badge(is_alive ? "alive" : "away"), t(`for ${durationText(for_ms / 1000)}`, `已 ${durationText(for_ms / 1000)}`)],
    ]),
    t('No machine runs "waypost agent". Agents are optional.', "没有机器运行 waypost agent。代理是可选的。"),
  );
