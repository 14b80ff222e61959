// The header's search field, and the page that shows its results.

import { amendPlace, get, link, namespace, NO_NAMESPACE, place } from "./api.js";
import { h } from "./dom.js";
import { addressOf, badge, card, instanceLink, PAGE_SIZE, pager, reasonOf, serviceLink, stateOf, table } from "./parts.js";
import { t } from "./words.js";

export const title = () => t("Search", "搜索");
export const EVERY_MS = 10000; // A search reads the whole registry.
const TYPING_PAUSE_MS = 250;
let typing = 0;

const searchedText = () => (place().view === "search" && place().text) || "";

/** Creates the field. Enter opens the results, which then follow the typing. */
export function searchField() {
  const search = (text) => {
    if (place().view === "search") amendPlace({ text, offset: "" });
    else location.hash = link("search", { text });
  };
  const oninput = ({ target }) => {
    clearTimeout(typing);
    if (place().view === "search") typing = setTimeout(() => search(target.value), TYPING_PAUSE_MS);
  };
  const onsubmit = (event) => {
    event.preventDefault();
    clearTimeout(typing);
    search(event.target.elements.text.value);
  };
  const attributes = { type: "search", name: "text", value: searchedText(), "aria-label": title(), placeholder: title() };
  return h("form", { role: "search", onsubmit }, h("input", { ...attributes, size: 14, autocomplete: "off", oninput }));
}

/** Makes the field show the text of the current address, and returns it if it is in use. */
export function resetSearchField() {
  clearTimeout(typing);
  const input = document.querySelector("[role=search] input");
  input.value = searchedText();
  return place().view === "search" && input;
}

export async function show({ text = "", offset }) {
  const wanted = text.trim();
  const scope = t(
    "The search covers the names of services and keys, and the ids, addresses and tags of instances.",
    "搜索范围包括服务名、键名，以及实例的 ID、地址和标签。",
  );
  if (!wanted) return [h("h1", title()), h("section", h("p.soft", scope))];

  const found = await get("search", { text: wanted, offset, limit: PAGE_SIZE, namespace: namespace() });
  const most = Math.max(found.service_count, found.instance_count, found.key_count);
  const list = (name, count, headings, rows) =>
    count > 0 && card(`${name} (${count})`, table(headings, rows, t("All are on earlier pages.", "均在前面的页中。")));
  return [
    h("h1", title()),
    !most && h("section", h("p", nothingText(wanted)), h("p.soft", scope)),
    list(
      t("Services", "服务"),
      found.service_count,
      [t("Service", "服务"), { text: t("Instances", "实例"), kind: "number" }],
      found.services.map(({ service, instances }) => [serviceLink(service), instances]),
    ),
    list(
      t("Instances", "实例"),
      found.instance_count,
      [t("Instance", "实例"), t("Service", "服务"), t("Address", "地址"), t("Health", "健康状态"), t("Tags", "标签")],
      found.instances.map((each) => [
        instanceLink(each),
        serviceLink(each.service),
        addressOf(each),
        [badge(stateOf(each)), reasonOf(each)],
        each.tags.join(", "),
      ]),
    ),
    list(t("Keys", "键"), found.key_count, [t("Key", "键"), t("Namespace", "命名空间")], found.keys.map(keyRow)),
    pager("offset", most),
  ];
}

function nothingText(text) {
  if (!namespace()) return t(`Nothing that you may read contains “${text}”.`, `你有权读取的内容中没有“${text}”。`);
  return t(
    `Nothing that you may read in the selected namespace contains “${text}”.`,
    `所选命名空间里，你有权读取的内容中没有“${text}”。`,
  );
}

const keyRow = ({ key, namespace: own }) => [
  h("a", { href: link("keys", { namespace: own || NO_NAMESPACE, prefix: key }) }, key),
  own || "–",
];
