// The service page, which shows the traffic, the split and rollout, the instances and the history.

import { get, inPath, link, place } from "./api.js";
import { h } from "./dom.js";
import { figureCells, figureHeadings, trafficTone } from "./figures.js";
import { pageOfChanges } from "./history.js";
import { addressOf, badge, card, conditions, field, filters, instanceLink, paged, stateOf, table, tile, toneOf } from "./parts.js";
import { spillOverCard } from "./site.js";
import { rolloutCard, splitCard } from "./split.js";
import { caveats, charts, consumerCard, rangeChoice, statusCard, trafficTiles } from "./traffic.js";
import { stateWord, t } from "./words.js";

const WORST_FIRST = ["critical", "suspect", "warning", "starting", "draining", "passing"];
const PAGE_SIZE = 20; // The history below the list should stay within reach.
const COLORS = 6; // The number of version colors in style.css.
const inOrder = new Intl.Collator("en", { numeric: true }).compare;

export const title = () => place().service;

export async function show({ service, at, before, minutes = "15", ...others }) {
  const [path, { health, ...wanted }] = [inPath(service), conditions(others)];
  const isFiltered = at || health !== "any" || Object.values(wanted).some(Boolean);
  const [now, filtered, traffic, releases, split, changes, spillOver] = await Promise.all([
    get(`past/${path}`, { health: "any" }),
    isFiltered &&
      get(`past/${path}`, { at: at && new Date(at).toJSON(), health, ...wanted }).catch((error) => ({
        instances: [],
        error,
      })),
    get(`traffic/${path}`),
    get(`releases/${path}`),
    get(`splits/${path}`),
    pageOfChanges({ service, before }),
    !at && spillOverCard(service),
  ]);
  const versions = versionsOf(now.instances, traffic, split);
  const versionTone = (name) => versions.find((each) => each.name === name)?.tone ?? "soft";
  const [rollout, consumers] = [await rolloutCard(split), consumerCard(traffic)];
  return [
    h(
      "div.heading",
      h("h1", service),
      h("a", { href: link("dependencies", { service }) }, t("Dependencies", "依赖关系")),
      h("a", { href: link("balancing", { service }) }, t("Load balancing", "负载均衡")),
      traffic.versions.length > 0 && h("div.row.filters.range", rangeChoice(minutes)),
    ),
    h("div.tiles", healthTile(now.instances, traffic.current), trafficTiles(traffic.current)),
    h("div.stack.charted", caveats(traffic), await charts(traffic, releases, Number(minutes), versionTone)),
    spillOver,
    h("div.columns.fitted", splitCard(split, versions), rollout ?? consumers),
    statusCard(traffic), // It comes and goes, so it must not move the buttons of the rollout.
    instanceCard(filtered || now, at ? [] : traffic.instances, versionTone),
    rollout && consumers,
    card(t("History", "历史"), changes),
  ];
}

const isUsable = (instance) => ["passing", "warning"].includes(stateOf(instance)) && instance.weight !== 0;

function healthTile(instances, traffic) {
  const [pickable, by_health] = [instances.filter(isUsable).length, {}];
  for (const state of instances.map(stateOf)) by_health[state] = (by_health[state] ?? 0) + 1;
  const note = Object.entries(by_health).map(([state, count]) => `${count} ${stateWord(state)}`);
  const tone = toneOf({ pickable, by_health });
  return tile(
    t("Usable instances", "可用实例"),
    `${pickable} / ${instances.length}`,
    note.join(", "),
    // A service must not look green if its calls fail or are not measured.
    tone === "good" && (!traffic || trafficTone(traffic)) ? "" : tone,
  );
}

/** Returns every version that has instances, traffic or a share, in ascending order. */
function versionsOf(instances, traffic, { shares }) {
  const names = new Set([...[...instances, ...traffic.versions].map((each) => each.version), ...Object.keys(shares)]);
  return [...names].sort(inOrder).map((name, at) => {
    const own = instances.filter((each) => each.version === name);
    return {
      name,
      tone: `version-${at % COLORS}`,
      instances: own.length,
      usable: own.filter(isUsable).length,
      figures: traffic.versions.find((each) => each.version === name)?.current,
    };
  });
}

function instanceCard({ instances, uncertain, failures = [], error }, traffic, versionTone) {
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
      : [badge(stateOf(each)), h("span.soft", each.why), outputs.get(each.id) && h("pre", outputs.get(each.id))],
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
    optional(t("Version", "版本")),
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
      h("h2", `${t("Instances", "实例")} (${instances.length})`),
      filters(),
      field("at", t("As of", "回看时刻"), { type: "datetime-local", step: 1 }),
    ),
    table(headings, listed.map(row), error?.message ?? t("No matching instances.", "没有符合条件的实例。")),
    pager,
  );
}
