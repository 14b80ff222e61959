// The service page, which shows the traffic, the split and rollout, the instances and the history.

import { get, inPath, link, place } from "./api.js";
import { h } from "./dom.js";
import { figureCells, figureHeadings, hasSuccesses, trafficTone } from "./figures.js";
import { callsText, pageOfChanges } from "./history.js";
import {
  addressOf,
  badge,
  card,
  causeText,
  conditions,
  filters,
  instanceLink,
  isUsable,
  paged,
  problemList,
  reasonOf,
  stateOf,
  table,
  tile,
  timeField,
  toneOf,
} from "./parts.js";
import { withReason } from "./reasons.js";
import { spillOverCard } from "./site.js";
import { rolloutCard, splitCard } from "./split.js";
import { caveats, charts, consumerCard, rangeChoice, routeCard, statusCard, trafficTiles } from "./traffic.js";
import { countedText, durationText, stateWord, t, withOriginal } from "./words.js";

const WORST_FIRST = ["critical", "suspect", "warning", "starting", "draining", "passing"];
const PAGE_SIZE = 20; // The history below the list should stay within reach.
const COLORS = 6; // The number of version colors in style.css.
const inOrder = new Intl.Collator("en", { numeric: true }).compare;

export const title = () => place().service;

export async function show({ service, at, before, minutes = "15", ...others }, { status }) {
  const [path, { health, ...wanted }] = [inPath(service), conditions(others)];
  const [now, filtered, traffic, releases, split, changes, spillOver] = await Promise.all([
    get(`past/${path}`, { health: "any" }),
    (at || health !== "any") &&
      get(`past/${path}`, { at: at && (new Date(at).toJSON() ?? at), health }).catch((error) => ({ instances: [], error })),
    get(`traffic/${path}`),
    get(`releases/${path}`),
    get(`splits/${path}`),
    pageOfChanges({ service, before }),
    !at && spillOverCard(service),
  ]);
  if (!at && !spillOver && isUnknown(now.details, split)) return [h("h1", service), unknownNote(service), card(t("History", "历史"), changes)];
  const listed = filtered || now;
  const matching = listed.instances.filter((each) => hasLabels(each, wanted));
  // The node has applied the health filter, so the total of a past time is unknown with it.
  const total = at ? health === "any" && listed.instances.length : now.instances.length;
  const versions = versionsOf(now, traffic, split);
  const versionTone = (name) => versions.find((each) => each.name === name)?.tone ?? "soft";
  const [rollout, consumers] = [await rolloutCard(split, traffic.routes ?? []), consumerCard(traffic)];
  return [
    h(
      "div.heading",
      h("h1", service),
      h("a", { href: link("dependencies", { service }) }, t("Dependencies", "依赖关系")),
      h("a", { href: link("balancing", { service }) }, t("How a call chooses an instance", "调用如何选择实例")),
      traffic.versions.length > 0 && h("div.row.filters.range", rangeChoice(minutes)),
    ),
    now.details.declared && declarationLine(now.details.declared),
    now.details.mtls && protectionLine(now.details.mtls),
    explanation(now.details),
    // The problems of rollouts and splits appear in their cards, whose buttons must not move.
    !causeText(now.details.health) && problemList(now.details.problems.filter((each) => each.kind.startsWith("Service")), status),
    problemList(now.details.problems.filter((each) => each.kind.startsWith("Mtls")), status),
    h("div.tiles", healthTile(now.details.health, traffic.current), trafficTiles(traffic.current)),
    h("div.stack.charted", caveats(traffic), await charts(traffic, releases, Number(minutes), versionTone)),
    spillOver,
    h("div.columns.fitted", splitCard(split, versions), rollout ?? consumers),
    // These two come and go, so they must not move the buttons of the rollout.
    routeCard(traffic.routes),
    statusCard(traffic),
    instanceCard({ ...listed, instances: matching, total }, at ? [] : traffic.instances, versionTone),
    rollout && consumers,
    card(t("History", "历史"), changes),
  ];
}

/** Tests the tag, zone and metadata of `conditions` in any case, as the node does for the overview. */
function hasLabels({ tags, zone, meta }, wanted) {
  const label = (pair) => JSON.stringify(pair).toLowerCase();
  const pairs = [["zone", zone], ...tags.map((tag) => ["tag", tag]), ...Object.entries(meta).map(([key, value]) => [`meta.${key}`, value])];
  return Object.entries(wanted).every((pair) => !pair[1] || pairs.map(label).includes(label(pair)));
}

/** Returns true if the registry holds nothing under a name but, perhaps, its history. */
const isUnknown = ({ health, declared }, { shares, rollout }) =>
  health.state === "absent" && !declared && !rollout && Object.keys(shares).length === 0;

const unknownNote = (service) =>
  h(
    "p.verdict",
    t(`No service named ${service} is registered or declared. Check the name. `, `没有名为 ${service} 的已注册或已声明服务。请检查名称。`),
    h("a", { href: link("overview") }, t("Show all services", "查看全部服务")),
  );

function protectionLine({ service, setting, is_enforced: isEnforced, unprotected, unconfirmed, outdated, unreported, bypasses, callers }) {
  const hasBypass = bypasses?.length > 0;
  const names = (verdict) =>
    (callers ?? [])
      .filter((each) => each.verdict === verdict)
      .map((each) => each.name)
      .join(", ");
  const [verified, ungranted, revoked, plaintext] = ["verified", "no grant", "revoked", "plaintext"].map(names);
  const sentences = [
    setting === "enforced" && !isEnforced && t("Mutual TLS is set to enforced, but not confirmed.", "双向 TLS 已设为强制，但尚未得到确认。"),
    setting !== "enforced" && unconfirmed.length > 0 && t("Mutual TLS is set to optional, but not confirmed.", "双向 TLS 已设为可选，但尚未得到确认。"),
    setting !== "enforced" && unconfirmed.length === 0 && t("Mutual TLS is not enforced, so anyone can call.", "双向 TLS 未强制，任何人都可以调用。"),
    isEnforced && !hasBypass && t("Mutual TLS is enforced.", "双向 TLS 已强制。"),
    isEnforced && hasBypass && t("Mutual TLS is enforced, with a bypass.", "双向 TLS 已强制，但可被绕过。"),
    unprotected > 0 && t(`Instances without --mtls: ${unprotected}.`, `未使用 --mtls 的实例：${unprotected}。`),
    unconfirmed.length > 0 && t(`Instances that have not confirmed: ${unconfirmed.join(", ")}.`, `尚未确认的实例：${unconfirmed.join(", ")}。`),
    outdated.length > 0 && t(`Instances with an outdated list of callers: ${outdated.join(", ")}.`, `调用方列表已过时的实例：${outdated.join(", ")}。`),
    unreported.length > 0 && t(`Instances that have not reported their callers: ${unreported.join(", ")}.`, `尚未上报调用方的实例：${unreported.join(", ")}。`),
    hasBypass && t(`Unprotected ports: ${bypasses.join(", ")}.`, `未受保护的端口：${bypasses.join(", ")}。`),
    verified && t(`Verified callers: ${verified}.`, `已验证的调用方：${verified}。`),
    revoked && t(`Callers with a revoked certificate: ${revoked}.`, `使用已吊销证书的调用方：${revoked}。`),
    plaintext && t(`Callers in plaintext: ${plaintext}.`, `明文调用方：${plaintext}。`),
  ];
  const missing = t(
    `Callers without the grant: ${ungranted}. Run 'waypost mtls ${service}' for the fix.`,
    `未获授权的调用方：${ungranted}。运行 'waypost mtls ${service}' 查看修复方法。`,
  );
  return h("p", h("small", sentences.filter(Boolean).join(" "), " ", ungranted && h(isEnforced ? "span.bad" : "span", missing)));
}

function declarationLine({ min_instances, source, automatic, rollout, calls }) {
  const fact = (name, value) => h("span", h("span.soft", `${name} `), value);
  const plan = ({ steps, hold_ms }) => {
    const shares = steps.map((share) => `${share}%`).join(" → ");
    if (hold_ms == null) return shares;
    const hold = durationText(hold_ms / 1000);
    return t(`${shares}, at least ${hold} each`, `${shares}，每步至少 ${hold}`);
  };
  return h(
    "div.heading.declaration",
    fact(t("Declared by", "声明来源"), source || "–"),
    fact(t("Minimum instances", "最少实例数"), min_instances),
    fact(t("Rollout", "发布方式"), automatic ? t("automatic", "自动") : t("manual", "手动")),
    rollout && fact(t("Steps", "步骤"), plan(rollout)),
    calls && fact(t("Calls", "调用设置"), callsText(calls)),
  );
}

/** Explains why a service lacks instances or serves no calls. */
function explanation({ health, crashed_id }) {
  const text = health.pickable && (health.cause || health.faulty.length) ? withOriginal(t("", causeText(health)), health.why) : causeText(health);
  const last = crashed_id && [" ", instanceLink({ service: health.service, id: crashed_id })];
  return text && h(`p.verdict.${toneOf(health)}`, badge(health.state), text, last);
}

function healthTile(health, traffic) {
  const note = Object.entries(health.by_health).map(([state, count]) => `${count} ${stateWord(state)}`);
  const tone = toneOf(health);
  return tile(
    t("Usable instances", "可用实例"),
    `${health.pickable} / ${health.instances}`,
    note.join(", "),
    // A service must not look green if its calls fail or are not measured.
    tone === "good" && (!hasSuccesses(traffic) || trafficTone(traffic)) ? "" : tone,
  );
}

/** Returns every version that has instances, traffic or a share, in ascending order. */
function versionsOf({ instances, details }, traffic, { shares }) {
  const names = new Set([...[...instances, ...traffic.versions].map((each) => each.version), ...Object.keys(shares)]);
  return [...names].sort(inOrder).map((name, at) => {
    const own = instances.filter((each) => each.version === name);
    return {
      ...details.versions.find((each) => each.version === name),
      name,
      tone: `version-${at % COLORS}`,
      instances: own.length,
      usable: own.filter(isUsable).length,
      figures: traffic.versions.find((each) => each.version === name)?.current,
    };
  });
}

function instanceCard({ instances, total, uncertain, failures = [], error }, traffic, versionTone) {
  const outputs = new Map(failures.map((each) => [each.id, each.output]));
  const figures = new Map(traffic.map((each) => [`${each.id} ${each.version}`, each.current]));
  const figuresOf = (each) => figures.get(`${each.id} ${each.version}`);
  const rank = (each) => WORST_FIRST.indexOf(stateOf(each)) - (trafficTone(figuresOf(each)) ? 2.5 : 0);
  const ranked = instances.toSorted((a, b) => rank(a) - rank(b) || inOrder(a.id, b.id));
  const [listed, pager] = paged(ranked, "offset", PAGE_SIZE);
  const row = (each) => [
    instanceLink(each),
    uncertain.includes(each.id)
      ? t("history unavailable", "已无记录")
      : [badge(stateOf(each)), h("span.soft", reasonOf(each)), outputs.get(each.id) && h("pre", withReason("", outputs.get(each.id)))],
    each.version && [h(`span.dot.${versionTone(each.version)}`), each.version],
    addressOf(each),
    each.zone,
    each.tags.join(", "),
    each.weight ?? "–",
    ...figureCells(figuresOf(each)),
  ];
  const optional = (text) => ({ text, kind: "optional" });
  const headings = [
    t("Instance", "实例"),
    t("Health", "健康状态"),
    { text: t("Version", "版本"), kind: "version" },
    { text: t("Address", "地址"), kind: "optional.address" },
    optional(t("Zone", "可用区")),
    optional(t("Tags", "标签")),
    { text: t("Weight", "权重"), kind: "number.optional" },
    ...figureHeadings(),
  ];
  return h(
    "section.instances",
    h(
      "div.row.filters",
      h("h2", countedText(t("Instances", "实例"), instances.length, total)),
      filters(),
      timeField("at", t("As of", "回看时刻")),
    ),
    table(headings, listed.map(row), error?.message ?? t("No matching instances.", "没有符合条件的实例。")),
    pager,
  );
}
