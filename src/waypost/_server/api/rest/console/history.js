// The history page, which lists instance changes with their time, actor and reason.

import { get, namespace } from "./api.js";
import { h } from "./dom.js";
import { addressOf, badge, cursorPager, field, instanceLink, paged, reasonOf, serviceLink, table, time } from "./parts.js";
import { withReason } from "./reasons.js";
import { phaseOf, splitText, witnessTexts } from "./split.js";
import { stateWord, t } from "./words.js";

export const title = () => t("History", "历史");
export let EVERY_MS = 1000;

export async function show({ service, id, before }) {
  EVERY_MS = service || id ? 5000 : 1000; // A filter may read the whole history.
  return [
    h("h1", title()),
    h(
      "section",
      h("div.row.filters", field("service", t("Service", "服务")), field("id", t("Instance", "实例"))),
      await pageOfChanges({ in_service: service?.trim(), in_id: id?.trim(), namespace: namespace(), before, limit: 40 }),
    ),
  ];
}

export async function pageOfChanges(conditions) {
  const past = await get("history", conditions);
  const isFiltered = conditions.in_service || conditions.in_id;
  // The node never splits a write, which can change thousands of instances.
  const [changes, withinPage] = paged(eventsOf(past), "part", 100);
  return [
    changeTable(changes, !conditions.service, isFiltered ? t("No matching changes.", "没有符合条件的变更。") : undefined),
    withinPage,
    cursorPager("before", conditions.before, past.before, [t("Newer", "更新"), t("Older", "更早")], { part: "" }),
    !past.is_complete && h("small", t("Older changes are no longer retained.", "更早的变更已不再保留。")),
  ];
}

/** Returns the changes to instances, splits and call settings on a page of the history, newest first. */
export const eventsOf = ({ changes, splits = [], call_settings = [] }) =>
  [...changes, ...splits, ...call_settings].sort((a, b) => b.revision - a.revision);

/** Formats call settings with the keys that a file for `waypost apply` uses. */
export const callsText = (calls) =>
  Object.entries(calls.mtls ? { ...calls, mtls: "enforced" } : calls)
    .map(([key, value]) => (key.endsWith("_ms") ? `${key.slice(0, -3)} = "${value / 1000}s"` : `${key} = ${JSON.stringify(value)}`))
    .join(", ") || t("defaults", "默认值");

export function changeTable(changes, showsService = true, ifEmpty = t("No changes.", "没有变更。")) {
  const subject = (service) => (showsService ? serviceLink(service) : h("span.soft", t("all", "全部")));
  const row = (change) => {
    const { instance, split, calls, by, address, protocol } = change;
    const who = protocol
      ? [by, address, t(`${protocol} API`, `${protocol} 接口`)].filter(Boolean).join(" · ")
      : t("the registry", "注册中心");
    if (calls) return [time(change.time_ms), subject(change.service), [badge("calls"), callsText(calls)], h("span.soft", who)];
    if (split) {
      const { rollout } = split;
      const witnesses = rollout ? witnessTexts({ ...rollout.plan, ...rollout }) : [];
      return [
        time(change.time_ms),
        subject(split.service),
        [
          badge(rollout ? phaseOf(rollout) : "split"),
          change.why || splitText(split),
          witnesses.length > 0 && h("div.soft", witnesses.join(" · ")),
        ],
        h("span.soft", who),
      ];
    }
    return [
      time(change.time_ms),
      [showsService && [serviceLink(instance.service), " / "], instanceLink(instance)],
      [badge(change.event), reasons(change)],
      h("span.soft", who),
    ];
  };
  return table(
    [
      { text: t("Time", "时间"), kind: "narrow" },
      { text: t("Instance", "实例"), kind: "subject" },
      t("Event", "变更与原因"),
      { text: t("Actor", "来源"), kind: "optional.actor" },
    ],
    changes.map(row),
    ifEmpty,
  );
}

const FIELDS = { version: "版本", weight: "权重", host: "主机", port: "端口", zone: "可用区", node: "所在机器", tags: "标签", incarnation: "进程代次", ports: "其他端口", meta: "元数据" };
const fieldText = (name) => t(name, name.replace(/^(\w+)\.?/, (all, first) => (FIELDS[first] ? `${FIELDS[first]} ` : all)).trim());

function reasons({ kind, instance, differences }) {
  const short = (value) => (value.length > 100 ? `${value.slice(0, 100)}…` : value || "–");
  const text = ({ field, old, new: value }) =>
    field === "health" ? t(`was ${old}`, `原为${stateWord(old)}`) : `${fieldText(field)} ${short(old)} → ${short(value)}`;
  const version = instance.version && t(` with version ${instance.version}`, `，版本 ${instance.version}`);
  const own = [
    kind === "up" && `${t("registered at", "注册于")} ${addressOf(instance)}${version}`,
    ...(differences ?? []).map(text),
    kind === "down"
      ? instance.version && t(`had version ${instance.version}`, `原版本 ${instance.version}`)
      : reasonOf({ ...instance, why: "" }),
    kind === "changed" && !differences && t("its earlier state is unknown", "此前的状态未知"),
  ];
  return withReason(own.filter(Boolean).join(t("; ", "；")), instance.why);
}
