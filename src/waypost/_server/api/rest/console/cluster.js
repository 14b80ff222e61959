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
    h("div.tiles", writeTiles(overview), versionTile(status), backupTile(report), agentTile(report)),
    card(t("Nodes", "节点"), nodeTable(report, status), session.isDemo && consensus.killing(report.members)),
    Boolean(status.sites) && sitesCard(status.sites),
    card(t("Agents", "代理"), agentTable(report.agents), pager("offset", report.agent_count)),
  ];
}

/** Returns the tiles that show whether the cluster accepts writes, and how many members are up. */
export function writeTiles({ status, members, quorum }) {
  const all = status.members.length;
  const up = members.filter((each) => each.votes && each.role !== "away").length;
  const takesWrites = status.writable && (!members.length || up >= quorum);
  return [
    tile(
      t("Writes", "写入"),
      takesWrites ? t("accepted", "正常") : t("rejected", "被拒绝"),
      `${status.engine} · ${t("leader", "领导者")} ${status.leader || "–"}`,
      takesWrites ? "good" : "bad",
    ),
    members.length > 0 &&
      tile(
        t("Members up", "在线成员"),
        `${up} / ${all}`,
        quorum > 0 && t(`writes require ${quorum}`, `写入需要 ${quorum} 个（多数派）`),
        up < quorum ? "bad" : up < all ? "warn" : "good",
      ),
  ];
}

function versionTile({ builds, cluster_version }) {
  const versions = new Set(Object.values(builds).map((each) => each.version));
  return tile(
    t("Version", "版本"),
    versions.size > 1 ? t("mixed", "不一致") : [...versions][0].split("+")[0],
    `${t("cluster version", "集群版本")} ${cluster_version}`,
    versions.size > 1 ? "warn" : "",
  );
}

const agoText = (seconds) => t(`${durationText(seconds)} ago`, `${durationText(seconds)}前`);
const failsToBackUp = ({ problems }) => problems.some((each) => each.kind === "BackupOverdue");

function backupTile({ details }) {
  const nodes = Object.values(details).filter((each) => each.backups);
  const heading = t("Latest backup", "最近的备份");
  if (!nodes.length)
    return tile(heading, t("not scheduled", "未安排"), t("see --backup-dir", "参见 --backup-dir"), "soft");
  const age = Math.min(...nodes.map((each) => each.backups.age_s ?? Infinity));
  const every = durationText(Math.min(...nodes.map((each) => each.backups.every_s)));
  return tile(
    heading,
    age === Infinity ? t("none yet", "暂无") : agoText(age),
    t(`every ${every}`, `每 ${every}一次`),
    nodes.some(failsToBackUp) ? "bad" : age === Infinity ? "warn" : "good",
  );
}

const agentTile = ({ agent_count: all, agents_down: down }) =>
  all > 0 && tile(t("Agents up", "在线代理"), `${all - down} / ${all}`, "", down ? "warn" : "good");

function nodeTable({ members, details }, { builds }) {
  const row = ({ name, role, votes, lag, unready_reason }) => {
    const own = details[name];
    return [
      [h("strong", name), !votes && h("small", t("does not vote", "不参与投票"))],
      [badge(role), h("small", unready_reason)],
      builds[name]?.version ?? "–",
      lag ?? "–",
      own?.disk_bytes ? disk(own) : "–",
      own?.sync_ms ? h(`span.${hasProblem(own.problems, "SlowDisk") ? "warn" : ""}`, msText(own.sync_ms)) : "–",
      own?.backups
        ? h(
            `span.${failsToBackUp(own) ? "bad" : ""}`,
            own.backups.age_s === null ? t("none yet", "暂无") : agoText(own.backups.age_s),
          )
        : "–",
      own?.connections ?? "–",
      own ? durationText(own.uptime_s) : "–",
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
