// The history page, which lists instance changes with their time, actor and reason.

import { amendPlace, get } from "./api.js";
import { h } from "./dom.js";
import { addressOf, badge, button, field, instanceLink, stateOf, table, time } from "./parts.js";
import { t } from "./words.js";

const COMPARED = ["health", "host", "port", "weight", "zone", "version", "tags", "meta", "incarnation"];
const SHOWN_MAX = 100;

export const title = () => t("History", "历史");

export async function show({ service, id, before }) {
  return [
    h("h1", title()),
    h(
      "section",
      h("div.row", field("service", t("Service", "服务")), field("id", t("Instance", "实例"))),
      await pageOfChanges({ service: service?.trim(), id: service && id, before }),
    ),
  ];
}

export async function pageOfChanges(conditions) {
  const past = await get("history", conditions);
  const hidden = past.changes.length - SHOWN_MAX;
  return [
    changeTable(past.changes.slice(0, SHOWN_MAX)),
    h(
      "div.row",
      past.before > 0 && button(t("Older", "更早"), () => amendPlace({ before: past.before })),
      conditions.before && button(t("Newest", "最新"), () => amendPlace({ before: "" })),
      hidden > 0 &&
        h("small", t(`${hidden} more changes from the same write are not shown.`, `同一次写入中还有 ${hidden} 项变更。`)),
      !past.is_complete && h("small", t("Older changes are no longer retained.", "更早的变更已不再保留。")),
    ),
  ];
}

export function changeTable(changes) {
  const row = (change, at) => {
    const { instance, kind, by, address, protocol } = change;
    const older = changes
      .slice(at + 1)
      .find((each) => each.instance.id === instance.id && each.instance.service === instance.service);
    const who = protocol
      ? [by, address, t(`via the ${protocol} API`, `经 ${protocol} 接口`)].join(" ")
      : t("by the registry", "由注册中心");
    return [
      [time(change.time_ms), h("small", who)],
      [instanceLink(instance), h("small", instance.service)],
      [
        badge(kind === "down" ? "removed" : stateOf(instance)),
        h("small", reasons(change, older?.instance ?? instance)),
      ],
    ];
  };
  return table(
    [t("Time / Actor", "时间与来源"), t("Instance", "实例"), t("Event / Reason", "变更与原因")],
    changes.map(row),
    t("No changes.", "没有变更。"),
  );
}

function reasons({ kind, instance }, before) {
  const text = JSON.stringify;
  const differences = COMPARED.filter((name) => text(before[name]) !== text(instance[name])).map((name) =>
    `${name} ${text(before[name])} → ${text(instance[name])}`.slice(0, 200),
  );
  const what = kind === "up" ? [`${t("registered at", "注册于")} ${addressOf(instance)}`] : differences;
  return [...what, instance.why].filter(Boolean).join("; ");
}
