// The key-value page, which lists and edits keys and shows their lock holders.

import { ALL_NAMESPACES, get, keyNamespace, may, NO_NAMESPACE, namespace, send } from "./api.js";
import { h, update } from "./dom.js";
import { button, confirm, cursorPager, field, PAGE_SIZE, table } from "./parts.js";
import { bytesText, t } from "./words.js";

export const title = () => t("Keys", "键值与锁");
export const EVERY_MS = 5000;

const PREVIEW_CHARS = 200;

// An empty namespace would select that of the token.
const selector = (target) => target.namespace || NO_NAMESPACE;
const read = async (target) => (await get("keys", { namespace: selector(target), key: target.key })).keys[0];
const deletedText = () => t("This key has been deleted.", "此键已被删除。");

function nameOf({ key, namespace: name }) {
  return name ? t(`${key} in the namespace ${name}`, `${key}（命名空间 ${name}）`) : t(`${key} without a namespace`, `${key}（无命名空间）`);
}

function lockText({ locked_by: session, holder }) {
  if (!session) return "";
  if (!holder) return t(`locked by an identity that you may not see (session ${session})`, `被你无权查看的身份锁定（会话 ${session}）`);
  const details = [
    holder.identity ? t(`identity ${holder.identity}`, `身份 ${holder.identity}`) : t("no token", "没有令牌"),
    holder.machine && t(`machine ${holder.machine}`, `机器 ${holder.machine}`),
    t(`session ${session}`, `会话 ${session}`),
  ].filter(Boolean).join(", ");
  const name = holder.name || t("an unnamed session", "未命名的会话");
  return t(`locked by ${name} (${details})`, `被 ${name} 锁定（${details}）`);
}

const noValueText = () => t("This key is a lock without a value.", "此键只是一把锁，没有值。");

function preview({ value, bytes, is_only_lock, locked_by }) {
  if (is_only_lock) return h("span.badge", locked_by ? t("Lock, held", "锁，已被持有") : t("Lock, free", "锁，空闲"));
  if (value === null) return h("small", bytesText(bytes));
  const characters = [...value];
  return h("pre", characters.length > PREVIEW_CHARS ? `${characters.slice(0, PREVIEW_CHARS).join("")}…` : value);
}

export async function show({ prefix, after }) {
  const isAll = !namespace();
  const home = { namespace: keyNamespace() };
  const { keys, has_more } = await get("keys", { namespace: isAll ? ALL_NAMESPACES : selector(home), prefix, after, limit: PAGE_SIZE });
  const row = (each) => {
    const mayWrite = may.writeKeys(each.key, each.namespace);
    const editText = each.is_only_lock ? t("Set a value", "设置值") : t("Edit", "编辑");
    const isDeletable = !(each.is_only_lock && each.is_native_lock); // Only its holder ends such a lock.
    return [
      [
        each.key,
        isAll && each.namespace && h("small", t(`in the namespace ${each.namespace}`, `命名空间 ${each.namespace}`)),
        each.locked_by && h("small", lockText(each)),
      ],
      preview(each),
      h(
        "div.row",
        button(mayWrite ? editText : t("View", "查看"), () => open(each, mayWrite)),
        mayWrite && isDeletable && button(t("Delete", "删除"), () => remove(each)),
      ),
    ];
  };
  const last = keys.at(-1);
  return [
    h("h1", title()),
    h(
      "section",
      h(
        "div.row.filters",
        field("prefix", t("Prefix", "前缀")),
        may.writeKeys() && button(t("New key", "新建键"), () => create(home, prefix)),
      ),
      table(
        [t("Key", "键"), t("Value", "值"), { text: t("Actions", "操作"), kind: "narrow" }],
        keys.map(row),
        emptyText(prefix, after),
      ),
      cursorPager("after", after, has_more && (isAll ? `${last.namespace}/${last.key}` : last.key)),
    ),
  ];
}

function emptyText(prefix, after) {
  if (after) return t("No further keys.", "没有更多的键。");
  if (!prefix) return t("No keys found that you have permission to read.", "没有你有权读取的键。");
  return t(
    `No key that you may read starts with "${prefix}". A prefix is case-sensitive, and has no wildcards and no namespace.`,
    `没有你有权读取且以“${prefix}”开头的键。前缀区分大小写，不含通配符和命名空间。`,
  );
}

// A value may be a secret, which the browser must neither save with the tab nor send to a spelling service.
const PRIVATE = { autocomplete: "off", spellcheck: "false" };
const valueField = (value) => h("label", t("Value", "值"), h("textarea", { name: "value", rows: 6, ...PRIVATE }, value));

/**
 * Returns a function that writes a key unless it differs from the one that the user has seen, and an
 * element for the dialog. After a conflict, that element lets the user read the key again.
 * A third result forgets that conflict, for when the user chooses another key.
 */
function guardedWrite(first) {
  const panel = h("div.stack");
  let seen = first;
  let choices = 0;
  function forget() {
    [seen, choices] = [first, choices + 1];
    update(panel);
    update(panel.parentNode.querySelector("[role=alert]"));
  }
  const offer = (target, ...content) =>
    update(panel, h("div.row", button(t("Read the key again", "重新读取此键"), () => readAgain(target))), content);
  async function readAgain(target) {
    const problem = panel.parentNode.querySelector("[role=alert]");
    const choice = choices;
    try {
      const now = await read(target);
      if (choice !== choices) return;
      seen = now ?? { ...target, revision: 0 };
      const label = now?.value === null ? t("Current value in Base64", "当前值（Base64）") : t("Current value", "当前值");
      const hasValue = now && !now.is_only_lock;
      offer(
        target,
        hasValue ? wholeValue(now.value ?? now.base64, label, 6) : h("p", now ? noValueText() : deletedText()),
        now?.locked_by && h("p.warn", lockText(now)),
      );
      update(problem);
    } catch (error) {
      update(problem, error.message);
    }
  }
  async function write(value, key = seen.key) {
    const [target, revision] = [{ key, namespace: seen.namespace }, key === seen.key ? seen.revision : 0];
    if (value === null && !revision) return deletedText();
    try {
      return await send("POST", `api/v1/keys?namespace=${encodeURIComponent(selector(target))}`, { key, value, revision });
    } catch (error) {
      if (error.status !== 409 || ((await read(target))?.revision ?? 0) === revision) throw error;
      offer(target);
      throw new Error(
        revision
          ? t("The key has changed since it was read. Read it again, and then retry.", "此键在读取之后已被改动。请重新读取，然后再试。")
          : t("The key already exists. Choose another name, or read it before you replace it.", "此键已存在。请换一个名称，或先读取再覆盖。"),
      );
    }
  }
  return [write, panel, forget];
}

function create(home, prefix) {
  const [write, panel, forget] = guardedWrite(home);
  confirm(
    t("Save", "保存"),
    nameOf({ ...home, key: t("a new key", "新键") }),
    t("Watchers receive the value immediately. Saving fails if the key exists.", "订阅者会立即收到此值。如果此键已存在，则不会保存。"),
    ({ key, value }) => write(value.replaceAll("\r\n", "\n"), key),
    h("label", t("Key", "键"), h("input", { name: "key", value: prefix, required: true, oninput: forget })),
    valueField(""),
    panel,
  );
}

/** Shows a key's whole value, which a listing may omit, and lets the user edit it if no byte would be lost. */
async function open(listed, mayWrite) {
  const page = location.hash;
  let whole;
  let problem = deletedText();
  try {
    whole = await read(listed);
  } catch (error) {
    problem = error.message;
  }
  if (page !== location.hash || document.querySelector("dialog").open) return; // The user has moved on.
  if (!whole) return view(listed, h("p.bad", { role: "alert" }, problem));

  if (whole.value === null) {
    const note = t("This value is not UTF-8 text, so it is shown in Base64 and cannot be edited here.", "此值不是 UTF-8 文本，因此以 Base64 显示，且无法在此编辑。");
    return view(whole, h("p", note), wholeValue(whole.base64));
  }
  if (!mayWrite) return view(whole, whole.is_only_lock ? h("p", noValueText()) : wholeValue(whole.value));

  // A text area turns every line ending into LF, which can be undone only if they were all alike.
  const endings = [...new Set(whole.value.match(/\r\n|\r|\n/g))];
  if (endings.length <= 1) return edit(whole, endings[0] ?? "\n");
  const note = t(
    "This value mixes line endings, which a browser cannot preserve. Change it with the HTTP API.",
    "此值混用了多种换行符，浏览器无法保留。请通过 HTTP API 修改。",
  );
  return view(whole, h("p", note), wholeValue(whole.value));
}

const wholeValue = (text, label = t("Value", "值"), rows = 12) => h("label", label, h("textarea", { readonly: true, rows, ...PRIVATE }, text));

function view(target, ...content) {
  const dialog = document.querySelector("dialog");
  const close = button(t("Close", "关闭"), () => dialog.close());
  dialog.replaceChildren(h("form", h("h2", { id: "question" }, nameOf(target)), content, h("div.row", close)));
  dialog.showModal();
}

function edit(target, lineEnding) {
  const [write, panel] = guardedWrite(target);
  confirm(
    t("Save", "保存"),
    nameOf(target),
    t(
      "Watchers receive the new value immediately. Saving fails if the key has changed since it was loaded.",
      "订阅者会立即收到新值。如果期间已有人改动此键，则不会保存。",
    ),
    ({ value }) => write(value.replace(/\r?\n/g, lineEnding)),
    target.locked_by && h("p.warn", lockText(target)),
    valueField(target.value),
    panel,
  );
}

function remove(target) {
  const [write, panel] = guardedWrite(target);
  const effect = target.is_native_lock
    ? t("The value will be permanently deleted. The holder keeps its lock.", "它的值将被永久删除。持有者仍保留它的锁。")
    : t("The key and any lock on it will be permanently deleted.", "它的值和锁都将被永久删除。");
  confirm(
    t("Delete", "删除"),
    nameOf(target),
    [effect, target.locked_by && h("strong", t(` It is ${lockText(target)}.`, `此键${lockText(target)}。`))],
    () => write(null),
  );
  // As a field, the panel would take the initial focus from the button.
  document.querySelector("dialog [role=alert]").before(panel);
}
