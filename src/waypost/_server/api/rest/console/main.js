// The console's entry point, which renders the header, the alert banner and the current view.
// A view is a module that exports `title()` and `show(place, overview)`. The latter fetches data and
// returns DOM elements. Views poll the node, so their cost does not grow with the rate of changes.

import * as access from "./access.js";
import { ALL_NAMESPACES, get, link, may, namespace, NO_NAMESPACE, place, refresh, session } from "./api.js";
import * as applications from "./applications.js";
import * as balancing from "./balancing.js";
import * as cluster from "./cluster.js";
import * as consensus from "./consensus.js";
import * as dependencies from "./dependencies.js";
import { h, update } from "./dom.js";
import * as history from "./history.js";
import * as instance from "./instance.js";
import * as keys from "./keys.js";
import { account, logIn } from "./login.js";
import * as overviewView from "./overview.js";
import { button, registryFault } from "./parts.js";
import { problemTitle } from "./reasons.js";
import * as search from "./search.js";
import * as service from "./service.js";
import * as site from "./site.js";
import { t, timeText, withOriginal } from "./words.js";

const LISTED = { overview: overviewView, applications, history, dependencies, cluster, keys, access };
const IS_ALLOWED = { applications: may.view, cluster: may.viewCluster, keys: may.readKeys, access: may.view };
const VIEWS = new Map(Object.entries({ ...LISTED, search, service, instance, site, balancing, consensus }));
const REQUIRED = { service: ["service"], instance: ["service", "id"], site: ["site"] };
const BY_NAMESPACE = ["overview", "applications", "history", "dependencies", "keys", "search"];
const NAMESPACES_MS = 10000; // Namespaces rarely change.
const LATE_MS = 3000; // After this wait for the status, the header no longer says "Connected".
const [header, alarm, main] = ["header", "#alarm", "main"].map((each) => document.querySelector(each));
const root = document.documentElement;
let overview = null;
let namespaces = [];
let silence = null;
let isLate = false;
let staleView = null; // The reason why the view could not be refreshed.
let drawnMs = 0;
let turn = 0;
let timer = 0;

/** Returns the view that the URL names, or one that explains what the URL lacks. */
function currentView() {
  const view = VIEWS.get(place().view);
  const missing = view && REQUIRED[place().view]?.find((name) => !place()[name]);
  if (!missing) return view ?? overviewView;
  const title = () => t("Incomplete link", "链接不完整");
  const show = () => [
    h("h1", title()),
    h(
      "p",
      t(`This link lacks "${missing}". `, `此链接缺少“${missing}”。`),
      h("a", { href: link("overview") }, t("Start from the overview.", "请从总览进入。")),
    ),
  ];
  return { title, show };
}

function retrying(sinceMs) {
  if (!sinceMs) return t("Retrying automatically.", "页面会持续重试。");
  const since = timeText(sinceMs);
  return t(`Showing data from ${since}. Retrying automatically.`, `以下内容停留在 ${since}，页面会持续重试。`);
}

/** Returns the headline and explanation for the alert banner, or an empty array if all is well. */
function banner() {
  if (silence) {
    return [
      silence.status < 500 ? silence.message : t("This node is not responding", "此节点没有响应"),
      retrying(drawnMs),
    ];
  }
  if (!overview) return [];
  const { status, members, quorum } = overview;
  const up = members.filter((each) => each.votes && each.role !== "away").length;
  const refused = t("Writes are unavailable", "写入被拒绝");
  if (members.length && up < quorum && !status.writable) {
    const away = members
      .filter((each) => each.votes && each.role === "away")
      .map((each) => each.name)
      .join(", ");
    return [
      refused,
      t(
        `Quorum is lost. Node ${status.node} can reach ${up} of ${status.members.length} members, but writes require ${quorum}. ` +
          `Restore ${away}. Until then, consumers keep calling the instances they have cached.`,
        `多数派已丢失：${status.members.length} 个成员中只有 ${up} 个在线，而写入需要 ${quorum} 个。` +
          `请恢复 ${away}。在此期间，各服务仍会调用已知的实例。`,
      ),
    ];
  }
  if (status.unready_reason) return [refused, status.unready_reason];
  const failure = registryFault(status);
  if (failure) return [problemTitle(failure.kind) || t("The registry has a problem", "注册中心出现故障"), failure.message];
  return staleView ? [t("This page is out of date", "此页面已过时"), withOriginal(retrying(drawnMs), t(`(${staleView.message})`, staleView.message))] : [];
}

/** Returns the menu of namespaces, or null if the registry has none. */
function namespaceChoice() {
  const names = [...new Set([...namespaces, session.grants?.namespace, namespace()])].filter(Boolean).sort();
  if (!namespace() && names.every((each) => each === NO_NAMESPACE)) return null;
  const oninput = (event) => {
    const { view, text } = place();
    location.hash = link(BY_NAMESPACE.includes(view) ? view : "overview", { namespace: event.target.value, text });
  };
  const texts = new Map([
    [ALL_NAMESPACES, t("All namespaces", "全部命名空间")],
    [NO_NAMESPACE, t("No namespace", "无命名空间")],
  ]);
  const option = (value) => h("option", { value, selected: value === (namespace() || ALL_NAMESPACES) }, texts.get(value) ?? value);
  return h("select", { "aria-label": t("Namespace", "命名空间"), oninput }, [...new Set([ALL_NAMESPACES, ...names])].map(option));
}

function connection() {
  if (isLate && !silence) return h("small", t("Waiting for the node…", "正在等待节点……"));
  return h("small.optional", !silence && overview && `${t("Connected to node", "当前节点")} ${overview.status.node}`);
}

function drawFrame() {
  if (!main.isConnected) return; // The login page has taken its place.
  const isDark = localStorage.waypostTheme
    ? localStorage.waypostTheme === "dark"
    : matchMedia("(prefers-color-scheme: dark)").matches;
  const remember = (name, value) => () => {
    localStorage[name] = value;
    refresh();
  };
  const entry = ([name, view]) =>
    (IS_ALLOWED[name]?.() ?? true) &&
    h("a", { href: link(name), "aria-current": name === place().view && "page" }, view.title());
  const [headline, explanation] = banner();
  root.dataset.theme = isDark ? "dark" : "light";
  root.lang = t("en", "zh-CN");
  document.title = `${headline ?? currentView().title()} · Waypost`;
  main.classList.toggle("stale", Boolean(silence || staleView));
  update(alarm, headline && h("strong", headline), explanation);
  update(
    header,
    h("strong", "Waypost"),
    namespaceChoice(),
    h("nav", Object.entries(LISTED).map(entry)),
    search.searchField(),
    connection(),
    account(),
    button(t("中文", "English"), remember("waypostLanguage", t("zh", "en"))),
    button(
      isDark ? t("Light", "浅色") : t("Dark", "深色"),
      remember("waypostTheme", isDark ? "light" : "dark"),
    ),
  );
}

/** Polls the cluster status in its own loop, so that a slow view cannot delay the alert banner. */
async function watchCluster() {
  const lateness = setTimeout(() => {
    isLate = true;
    drawFrame();
  }, LATE_MS);
  const wasSilent = silence;
  try {
    [overview, silence] = [await get("overview", { limit: 0 }), null];
  } catch (error) {
    silence = error;
  }
  clearTimeout(lateness);
  isLate = false;
  drawFrame();
  if (wasSilent && !silence) refresh();
  setTimeout(watchCluster, 700);
}

async function watchNamespaces() {
  // The banner reports errors.
  if (!document.hidden) ({ namespaces } = await get("overview", { limit: 1 }).catch(() => ({ namespaces })));
  setTimeout(watchNamespaces, NAMESPACES_MS);
}

async function drawView() {
  const [own, view] = [++turn, currentView()];
  clearTimeout(timer);
  drawFrame();
  // Only a view that takes the overview as its second argument waits for it, which saves the others a round trip.
  if (view.show.length > 1) await firstStatus;
  if (own !== turn) return;
  if (!silence && !document.hidden) {
    try {
      const content = await view.show(place(), overview);
      await firstStatus; // No page appears without its banner.
      if (own !== turn) return;
      update(main, content);
      [staleView, drawnMs] = [null, Date.now()];
    } catch (error) {
      if (own !== turn) return;
      const isRefusal = error.status && error.status !== 502;
      staleView = !isRefusal && main.querySelector("section") ? error : null;
      if (!staleView) update(main, h("h1", view.title()), h("p.bad", error.message));
    }
  }
  if (own === turn) timer = setTimeout(drawView, view.EVERY_MS ?? 1000);
}

const loading = () => h("p.soft", t("Loading…", "加载中……"));

await logIn();
main.replaceChildren(loading());
const firstStatus = watchCluster();
watchNamespaces();
addEventListener("refresh", drawView);
addEventListener("visibilitychange", drawView);
addEventListener("hashchange", () => {
  if (!main.isConnected) return;
  staleView = null;
  main.replaceChildren(loading());
  (search.resetSearchField() || main).focus({ preventScroll: true });
  drawView();
});
drawView();
