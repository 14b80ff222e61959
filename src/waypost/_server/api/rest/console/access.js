// The access page, which lists identities and the audit log. Tokens can only be created with the CLI.

import { get } from "./api.js";
import { h } from "./dom.js";
import { card, cursorPager, PAGE_SIZE, paged, table, time } from "./parts.js";
import { t } from "./words.js";

export const title = () => t("Tokens and audit", "令牌与审计");
export const EVERY_MS = 60000;

export async function show({ skipped }, { status }) {
  // Both requests need the same grant. In this order, the page always shows the error that names it.
  const { identities } = await get("identities");
  const { lines } = await get("audit", { offset: skipped, limit: PAGE_SIZE + 1 }); // An extra line shows that more follow.
  const [listed, pager] = paged(identities, "offset", 20);
  const identity = (each) => [
    each.name,
    each.may,
    each.tokens,
    each.ends_in_ms > 0
      ? time(Date.now() + each.ends_in_ms)
      : each.ends_in_ms < 0
        ? t("never", "永不")
        : each.is_expired
          ? t("expired", "已过期")
          : t("no token", "没有令牌"),
    each.instances,
  ];
  const deed = ({ what, refused, ...fields }) =>
    h(
      "div",
      h("strong", what),
      " ",
      refused ? h("span.bad", `${t("refused", "被拒绝")} (${refused})`) : t("done", "已完成"),
      h("small", JSON.stringify(fields).slice(1, -1).replaceAll('"', "").replaceAll(",", ", ")),
    );
  const line = (each) => [
    time(Date.parse(each.time)),
    [each.by || t("the registry", "注册中心"), h("small", `${each.address} ${each.protocol}`)],
    [each.did.slice(0, 3).map(deed), each.did.length > 3 && `+ ${each.did.length - 3}`],
  ];
  return [
    h("h1", title()),
    status.mode !== "enforced" &&
      h(
        "p.verdict",
        t(
          'This registry does not require authentication. Run "waypost secure" to require tokens.',
          "访问此注册中心目前不需要令牌，可用 waypost secure 开启保护。",
        ),
      ),
    card(
      t("Identities", "身份"),
      table(
        [
          t("Name", "名称"),
          t("Grants", "权限"),
          t("Tokens", "令牌数"),
          t("Expires", "到期"),
          t("Instances", "实例数"),
        ],
        listed.map(identity),
        t("No identities.", "还没有身份。"),
      ),
      pager,
      h("small", t("Manage identities with: ", "修改请用："), "waypost allow · waypost rotate · waypost revoke"),
    ),
    card(
      t("Recent authenticated writes", "最近凭令牌进行的写入"),
      table(
        [{ text: t("Time", "时间"), kind: "narrow" }, { text: t("Actor", "操作者"), kind: "subject" }, t("Action", "操作")],
        lines.slice(0, PAGE_SIZE).map(line),
        t("This node has recorded no authenticated writes in the last 24 hours.", "最近一天内此节点没有记录。"),
      ),
      cursorPager("skipped", skipped, lines.length > PAGE_SIZE && Number(skipped ?? 0) + PAGE_SIZE),
    ),
  ];
}
