// The key-value page, which lists and edits keys and shows their lock holders.

import { get, keyNamespace, may, send } from "./api.js";
import { h } from "./dom.js";
import { button, confirm, cursorPager, field, PAGE_SIZE, table } from "./parts.js";
import { t } from "./words.js";

export const title = () => t("Keys", "键值与锁");
export const EVERY_MS = 5000;

const change = (body) => send("POST", `api/v1/keys?namespace=${encodeURIComponent(keyNamespace())}`, body);

export async function show({ prefix, after }) {
  const { keys, has_more } = await get("keys", { namespace: keyNamespace(), prefix, after, limit: PAGE_SIZE });
  const row = (each) => [
    [each.key, each.locked_by && h("small", t(`locked by session ${each.locked_by}`, `持锁会话 ${each.locked_by}`))],
    each.value === null
      ? h("small", `${each.bytes} ${t("bytes", "字节")}`)
      : h("pre", each.value.length > 200 ? `${each.value.slice(0, 200)}…` : each.value),
    may.writeKeys(each.key) && h(
      "div.row",
      each.value !== null && button(t("Edit", "编辑"), () => edit(each)),
      button(t("Delete", "删除"), () => remove(each)),
    ),
  ];
  return [
    h("h1", title()),
    h(
      "section",
      h(
        "div.row.filters",
        field("prefix", t("Prefix", "前缀")),
        may.writeKeys() && button(t("New key", "新建键"), () => edit({ key: prefix, revision: 0 })),
      ),
      table(
        [t("Key", "键"), t("Value", "值"), { text: t("Actions", "操作"), kind: "narrow" }],
        keys.map(row),
        t("No keys found that you have permission to read.", "没有你有权读取的键。"),
      ),
      cursorPager("after", after, has_more && keys.at(-1).key),
    ),
  ];
}

function edit({ key, value, revision }) {
  confirm(
    t("Save", "保存"),
    revision ? key : t("a new key", "新键"),
    t(
      "Watchers receive the new value immediately. Saving fails if the key has changed since it was loaded.",
      "订阅者会立即收到新值。如果期间已有人改动此键，则不会保存。",
    ),
    (form) => change({ key, ...form, revision }),
    !revision && h("label", t("Key", "键"), h("input", { name: "key", value: key, required: true })),
    h("label", t("Value", "值"), h("textarea", { name: "value", rows: 6 }, value)),
  );
}

function remove({ key, revision }) {
  const effect = t("The key and any lock on it will be permanently deleted.", "它的值和锁都将被永久删除。");
  confirm(t("Delete", "删除"), key, effect, () =>
    change({ key, value: null, revision }),
  );
}
