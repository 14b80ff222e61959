// The programs of the deployed applications by machine, as `waypost ps` shows them.

import { get, link, namespace, session } from "./api.js";
import { h } from "./dom.js";
import { badge, card, paged, table } from "./parts.js";
import { durationText, roleWord, stateWord, t, withOriginal } from "./words.js";

const TONES = {
  healthy: "good",
  running: "good",
  succeeded: "good",
  unrecorded: "warn",
  missing: "bad",
  unhealthy: "bad",
  failed: "bad",
  lost: "bad",
};

export const title = () => t("Applications", "应用");

export async function show() {
  const { applications } = await get("applications", { namespace: namespace() });
  return [h("h1", title()), applications.length ? applications.map(applicationCard) : h("section", h("p.soft", emptyNote()))];
}

function emptyNote() {
  // The console of "waypost up" has this identity (see _cli/up/registry.py).
  if (session.name === "waypost-up")
    return [
      t("This page lists deployed applications, and waypost up deploys nothing. ", "此页面列出已部署的应用，而 waypost up 不进行部署。"),
      h("a", { href: link("overview") }, t("See the running programs in the overview.", "请在概览中查看正在运行的程序。")),
    ];
  if (namespace()) return t("No application is deployed in this namespace.", "此命名空间中没有已部署的应用。");
  return `${t("The registry has no record of an application. Try: ", "注册中心还没有应用的记录。试试：")}waypost deploy`;
}

function applicationCard({ name, is_deploying: isDeploying, is_unfinished: isUnfinished, placements }) {
  const [page, pager] = paged(placements, `offset.${name}`);
  const headings = [
    t("Machine", "机器"),
    t("Program", "程序"),
    t("Should run", "应运行"),
    t("Runs", "实际运行"),
    t("State", "状态"),
    t("Age", "时长"),
    t("Folder", "目录"),
    t("Build", "Waypost 版本"),
  ];
  const none = t("It has no deployed programs.", "没有已部署的程序。");
  const unfinished = t("(only a part of the latest release runs)", "（最新发布只有一部分在运行）");
  const title = [name, " ", isDeploying && badge("deploying"), isUnfinished && unfinished];
  return card(title, table(headings, page.map(row), none), page.filter((each) => each.why).map(note), pager);
}

function note({ machine, program, why }) {
  return h("p", withOriginal(t(`${program} on ${machine}:`, `${machine} 上的 ${program} 出现问题：`), why));
}

function row(placement) {
  const { machine, program, kind, state, label, version, wanted, replicas, age_ms: ageMs, folder, build } = placement;
  const role = placement.is_singleton && kind === "worker" && roleWord(placement);
  const tone = ["standby", "unknown"].includes(label) ? "soft" : (TONES[state] ?? "soft");
  const groupText = (group) => {
    const otherVersion = group.version === version ? "" : ` (${group.version})`;
    return `${group.count} ${role || wordOf(group.state)}${otherVersion}`;
  };
  return [
    machine,
    h("strong", program),
    wanted ? `${wanted} × ${version}` : version || "–",
    replicas.map(groupText).join(", ") || "–",
    h(`span.badge.${tone}`, wordOf(label)),
    ageMs === null ? "–" : durationText(ageMs / 1000),
    folder || "–",
    build || "–",
  ];
}

// The shared translation of "running" describes a rollout.
const wordOf = (state) => (state === "running" ? t(state, "运行中") : stateWord(state));
