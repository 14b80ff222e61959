// The service page, which shows current or past instances and the change history.

import { get, inPath, link, place } from "./api.js";
import { h } from "./dom.js";
import { pageOfChanges } from "./history.js";
import { addressOf, badge, card, conditions, field, filters, instanceLink, paged, stateOf, table } from "./parts.js";
import { spillOverCard } from "./site.js";
import { t } from "./words.js";

const WORST_FIRST = ["critical", "suspect", "warning", "starting", "draining", "passing"];
const PAGE_SIZE = 20; // The history below the list should stay within reach.

export const title = () => place().service;

export async function show({ service, at, before, ...others }) {
  const params = { at: at && new Date(at).toJSON(), ...conditions(others) };
  const [found, changes, spillOver] = await Promise.all([
    get(`past/${inPath(service)}`, params).catch((error) => ({ instances: [], error })),
    pageOfChanges({ service, before }),
    !at && spillOverCard(service),
  ]);
  const rank = (each) => WORST_FIRST.indexOf(stateOf(each));
  const outputs = new Map(found.failures?.map((each) => [each.id, each.output]));
  const [listed, pager] = paged(found.instances.sort((a, b) => rank(a) - rank(b)), "offset", PAGE_SIZE);
  const rows = listed.map((each) => [
      instanceLink(each),
      found.uncertain.includes(each.id)
        ? t("history unavailable", "已无记录")
        : [badge(stateOf(each)), h("span.soft", each.why), outputs.get(each.id) && h("pre", outputs.get(each.id))],
      addressOf(each),
      each.weight,
      each.zone,
      each.version,
      each.tags.join(", "),
    ]);
  const headings = [
    t("Instance", "实例"),
    t("Health", "健康状态"),
    t("Address", "地址"),
    t("Weight", "权重"),
    t("Zone", "可用区"),
    t("Version", "版本"),
    t("Tags", "标签"),
  ];
  return [
    h("h1", service),
    h(
      "div.row",
      h("a", { href: link("dependencies", { service }) }, t("Dependencies", "依赖关系")),
      h("a", { href: link("balancing", { service }) }, t("Load balancing", "负载均衡")),
    ),
    spillOver,
    card(
      `${t("Instances", "实例")} (${found.instances.length})`,
      h("div.row", filters()),
      field("at", t("Point in time (leave empty for the current state)", "回看某一时刻（留空为当前）"), {
        type: "datetime-local",
        step: 1,
        style: "max-width: 18em",
      }),
      table(headings, rows, found.error?.message ?? t("No matching instances.", "没有符合条件的实例。")),
      pager,
    ),
    card(t("History", "历史"), changes),
  ];
}
