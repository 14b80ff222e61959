// Views of remote sites: link status, services, and the instances that receive spillover traffic.

import { get, inPath, link, place } from "./api.js";
import { h } from "./dom.js";
import { addressOf, badge, card, field, paged, reasonOf, stateOf, table } from "./parts.js";
import { withReason } from "./reasons.js";
import { countedText, durationText, t } from "./words.js";

export const title = () => `${t("Site", "站点")} ${place().site}`;

export async function show({ site, service, name = "" }) {
  const { sites = [] } = await get("status");
  const known = sites.filter((each) => each.site === site);
  const head = [h("h1", title()), sitesCard(known)];
  if (known[0]?.age_ms === null) return head;
  if (service) {
    const { instances } = await get(`services/${inPath(service)}`, { site, health: "any" });
    return [...head, instancesCard(service, instances)];
  }
  const { services } = await get("services", { site });
  const matching = services.filter((each) => each.service.toLowerCase().includes(name.toLowerCase()));
  const [listed, pager] = paged(matching);
  const rows = listed.map(({ service, pickable, instances }) => [
    h("a", { href: link("site", { site, service }) }, service),
    `${pickable} / ${instances}`,
  ]);
  return [
    ...head,
    card(
      countedText(t("Services", "服务"), matching.length, services.length),
      h("div.row.filters", field("name", t("Name", "名称"))),
      table([t("Service", "服务"), t("Usable", "可用实例")], rows, t("No matching services.", "没有符合条件的服务。")),
      pager,
    ),
  ];
}

export function sitesCard(sites) {
  const rows = sites.map(({ site, up, unready_reason, age_ms, revision }) => [
    h("a", { href: link("site", { site }) }, site),
    [up ? h("strong.good", t("up", "正常")) : h("strong.bad", t("down", "中断")), h("small", withReason("", unready_reason))],
    age_ms === null
      ? t("never connected", "从未连通")
      : [durationText(age_ms / 1000), h("small", `${t("revision", "修订号")} ${revision}`)],
  ]);
  const headings = [t("Site", "站点"), t("Link", "链路"), t("Data age", "副本时效")];
  return card(t("Other sites", "其他站点"), table(headings, rows));
}

/** Returns a card with the remote instances that a service currently resolves to, or false if none. */
export async function spillOverCard(service) {
  if (!(await get("status")).sites) return false;
  const { instances } = await get(`services/${inPath(service)}`).catch(() => ({ instances: [] }));
  const elsewhere = instances.filter((each) => each.site);
  return elsewhere.length > 0 && instancesCard(t("Spillover to other sites", "调用已转往其他站点"), elsewhere);
}

function instancesCard(heading, instances) {
  const [listed, pager] = paged(instances, "remote");
  const rows = listed.map((each) => [each.id, each.site, [badge(stateOf(each)), h("small", reasonOf(each))], addressOf(each)]);
  const headings = [t("Instance", "实例"), t("Site", "站点"), t("Health", "健康状态"), t("Address", "地址")];
  return card(`${heading} (${instances.length})`, table(headings, rows), pager);
}
