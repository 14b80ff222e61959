// The access page, which lists identities and the audit log. Tokens can only be created with the CLI.

import { get, session } from "./api.js";
import { h } from "./dom.js";
import { card, cursorPager, PAGE_SIZE, paged, table, time } from "./parts.js";
import { t, timeText, withOriginal } from "./words.js";

export const title = () => t("Tokens and audit", "令牌与审计");
export const EVERY_MS = 3000;

const TOKENS_SHOWN = 8;
// The node reads a whole day of its audit log for each request, so a slow read is repeated less often.
const AUDIT_PAUSE_FACTOR = 50;
const AUDIT_PAUSE_MS_MAX = 60000;
let lastAudit = null;

/** Returns a page of the audit log with the time when it was read, or else the reason why it cannot be read. */
async function readAudit(skipped) {
  const [request, readMs] = [JSON.stringify([session.name, session.grants, skipped]), Date.now()];
  if (lastAudit?.request === request && readMs < lastAudit.dueMs) return lastAudit;
  try {
    const { lines } = await get("audit", { offset: skipped, limit: PAGE_SIZE + 1 }); // An extra line shows that more follow.
    const dueMs = readMs + Math.min(AUDIT_PAUSE_MS_MAX, AUDIT_PAUSE_FACTOR * (Date.now() - readMs));
    lastAudit = { request, lines, readMs, dueMs };
    return lastAudit;
  } catch (error) {
    return { lines: [], problem: error.message };
  }
}

/** Describes the tokens that have a holder or end before the identity's last one, soonest first. */
function tokenNotes({ valid_tokens: tokens, ends_in_ms: lastMs }) {
  // The two times are computed one after the other.
  const endsEarly = ({ ends_in_ms: ms }) => ms > 0 && (lastMs < 0 || ms < lastMs - 1000);
  const note = (token) => {
    const end = timeText(Date.now() + token.ends_in_ms);
    const holder = token.holder ? t(`held by ${token.holder}`, `由 ${token.holder} 持有`) : t("one token", "一个令牌");
    return h("small", holder, endsEarly(token) && t(` ends at ${end}`, `，${end} 到期`));
  };
  const notable = [
    ...tokens.filter(endsEarly).sort((one, other) => one.ends_in_ms - other.ends_in_ms),
    ...tokens.filter((each) => each.holder && !endsEarly(each)),
  ];
  const more = notable.length - TOKENS_SHOWN;
  return [notable.slice(0, TOKENS_SHOWN).map(note), more > 0 && h("small", t(`and ${more} more`, `另有 ${more} 个`))];
}

const PERMISSIONS = {
  register: "注册",
  calls: "调用",
  resolve: "解析",
  operate: "运维",
  keys: "读写键",
  keys_read: "读取键",
  agent: "运行代理于",
  nomad: "移除 Nomad 服务于",
  deploy: "代领令牌",
};

/** Translates `grants_text` in _base/protocol/access/identities.py. */
function grantsInChinese({ admin, viewer, namespace, ...lists }) {
  const phrases = [
    admin && "全部权限",
    viewer && `查看${namespace ? "所在命名空间中" : ""}除键和备份以外的全部内容`,
    ...Object.entries(lists).map(([name, patterns]) => patterns.length > 0 && `${PERMISSIONS[name] ?? name} ${patterns.join(" ")}`),
  ];
  return (phrases.filter(Boolean).join("；") || "没有权限") + (namespace && `（默认命名空间 ${namespace}）`);
}

export async function show({ skipped }, { status }) {
  // Both requests need the same grant. In this order, the page always shows the error that names it.
  const { identities, is_current: isCurrent } = await get("identities");
  const { lines, readMs, problem } = await readAudit(skipped);
  const [listed, pager] = paged(identities, "offset", 20);
  const identity = (each) => [
    each.name,
    t(each.may, grantsInChinese(each.grants)),
    [each.tokens, tokenNotes(each)],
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
      h("strong", h("code", what)),
      " ",
      refused ? h("span.bad", withOriginal(t("refused", "被拒绝"), t(`(${refused})`, refused))) : t("done", "已完成"),
      h("small", JSON.stringify(fields).slice(1, -1).replaceAll('"', "").replaceAll(",", ", ")),
    );
  const line = (each) => [
    time(Date.parse(each.time)),
    [each.by || t("the registry", "注册中心"), h("small", `${each.address} ${each.protocol}`)],
    [each.did.slice(0, 3).map(deed), each.did.length > 3 && `+ ${each.did.length - 3}`],
  ];
  return [
    h("h1", title()),
    !isCurrent &&
      h(
        "p.verdict.warn",
        t(
          `Node ${status.node} cannot confirm this page with a quorum. It shows what the node last knew, so recent changes may be missing.`,
          `节点 ${status.node} 无法向多数派确认此页面。以下是该节点最后已知的内容，可能缺少最近的更改。`,
        ),
      ),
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
      problem ? h("p.bad", problem) : h("p.soft", t("Read at ", "读取于 "), time(readMs)),
      !problem && table(
        [{ text: t("Time", "时间"), kind: "narrow" }, { text: t("Actor", "操作者"), kind: "subject" }, t("Action", "操作")],
        lines.slice(0, PAGE_SIZE).map(line),
        t("This node has recorded no authenticated writes in the last 24 hours.", "最近一天内此节点没有记录。"),
      ),
      cursorPager("skipped", skipped, lines.length > PAGE_SIZE && Number(skipped ?? 0) + PAGE_SIZE),
    ),
  ];
}
