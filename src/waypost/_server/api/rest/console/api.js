// API requests and URL routing. All paths are relative, so the console works behind a path-prefix proxy.

import { t } from "./words.js";

export const SESSION_PATH = "api/v1/session";
export const LINK_PATH = "link"; // Asks "waypost ui" to print a new link.
const isAboutLogin = (path) => [SESSION_PATH, LINK_PATH].includes(path);

/**
 * The user, as `GET api/v1/session` describes them. login.js keeps the fields up to date.
 * `newLogin` is the promise of the latest login that has interrupted this page. Requests wait for it.
 */
export const session = { isDemo: false, name: "", grants: null, newLogin: null };

const covers = (patterns, name) =>
  patterns.some((each) => each === name || (each.endsWith("*") && name.startsWith(each.slice(0, -1))));
// These rules match _base/protocol/access/identities.py. A full name is "NAMESPACE/NAME", or "/NAME" without a namespace.
const coversFull = (patterns, name) => covers(patterns.map((each) => each.replace(/^\*(?=\/)/, () => name.split("/")[0])), name);
const fullService = (name) => (name.includes("/") ? name : `/${name}`);
const coversService = (patterns, name) => coversFull(patterns.map(fullService), fullService(name));
const coversKey = ({ keys, namespace }, fullKey) =>
  coversFull(keys.map((each) => (each.startsWith("*/") ? each : `${namespace}/${each}`)), fullKey);
const isAdmin = () => !session.grants || session.grants.admin;

/** The user's permissions, for hiding controls. The node still checks every request. */
export const may = {
  /** Change the split and the rollout of a service. */
  operate: (service) => isAdmin() || coversService(session.grants.operate, service),
  /** Drain, deregister, reweight or disable the instances of a service. */
  change: (service) => may.operate(service) || coversService(session.grants.register, service),
  /** See the applications, the identities and the audit log, at least of one namespace. */
  view: () => isAdmin() || session.grants.viewer,
  viewCluster: () => isAdmin() || (session.grants.viewer && !session.grants.namespace),
  readKeys: () => may.writeKeys() || session.grants.keys_read.length > 0,
  /** Write the given key of a namespace, or any key at all if none is given. */
  writeKeys: (key, inNamespace) => isAdmin() || (key ? coversKey(session.grants, `${inNamespace}/${key}`) : session.grants.keys.length > 0),
};

/** Returns the secret without which the session cookie is useless. Other ports of this host get only the cookie. */
const pageKey = () => (localStorage.waypostPageKey ??= crypto.getRandomValues(new Uint32Array(4)).join("-"));

/** Returns the error for a request without a response from the node, which may still have received it. */
function noResponse(method, path, status) {
  const isChange = method !== "GET" && !isAboutLogin(path);
  const message = isChange
    ? t(
        "The node did not respond, so the change may or may not have been applied. Check the page before you try again.",
        "节点没有响应，此更改可能已生效，也可能没有。重试之前请先查看页面。",
      )
    : t("The node did not respond. Check that it is running and reachable.", "节点没有响应。请确认它正在运行且可以访问。");
  return Object.assign(new Error(message), { status });
}

const PATIENCE_MS = 15000;
const TICK_MS = 500;
let roundTripMs = 0; // The duration of the latest request for the session, which costs the node nothing.

/** Returns a response and its JSON, which is undefined if it has none. Gives up only if nothing arrives for long. */
async function exchange(method, path, body, patienceMs) {
  const [control, sentMs] = [new AbortController(), performance.now()];
  // A clock would also count the time in which this machine was too busy to notice the response.
  let silentMs = 0;
  const timer = setInterval(() => {
    silentMs += TICK_MS;
    if (silentMs >= patienceMs + 4 * roundTripMs) control.abort();
  }, TICK_MS);
  try {
    const response = await fetch(path, {
      method,
      body: body && JSON.stringify(body),
      // The node ignores the session cookie without the first header. The second is for "waypost ui".
      headers: { "X-Waypost-Console": pageKey(), "X-Waypost-Key": localStorage.waypostKey ?? "open" },
      signal: control.signal,
    });
    if (method === "GET" && path === SESSION_PATH) roundTripMs = Math.min(performance.now() - sentMs, PATIENCE_MS / 4);
    silentMs = 0;
    const progress = new TransformStream({
      transform(chunk, stream) {
        silentMs = 0;
        stream.enqueue(chunk);
      },
    });
    return [response, await new Response(response.body?.pipeThrough(progress)).json().catch(() => undefined)];
  } catch {
    throw noResponse(method, path);
  } finally {
    clearInterval(timer);
  }
}

/** Sends a request, and returns its JSON. An error has the response's `status`, and the invalid `field`, if any. */
export async function send(method, path, body, patienceMs = PATIENCE_MS) {
  const needsLogin = !isAboutLogin(path);
  const { newLogin } = session;
  if (needsLogin) await newLogin;
  const [response, json] = await exchange(method, path, body, patienceMs);
  if (needsLogin && response.status === 401) await session.check?.();
  if (needsLogin) await session.newLogin;
  session.isDemo ||= response.headers.has("x-waypost-demo");
  if (response.ok && json === undefined) throw noResponse(method, path);
  if (response.ok) return json;
  if (needsLogin && response.status === 401 && session.newLogin !== newLogin) {
    if (method === "GET") return send(method, path, body, patienceMs);
    // The login may have taken hours, so the user decides whether the change is still right.
    throw new Error(t("Your session had ended, so nothing was changed. Try again.", "会话此前已结束，因此没有做任何更改。请重试。"));
  }
  const problem = json ?? {};
  const { status } = response;
  // A response without a problem document comes from a proxy.
  if (!problem.detail && status >= 500) throw noResponse(method, path, status);
  const refused = t(`The request was refused with status ${status}.`, `请求被拒绝，状态码 ${status}。`);
  throw Object.assign(new Error(problem.detail ?? refused), { status, field: problem.field });
}

function query(parameters) {
  const given = Object.entries(parameters).filter(([, value]) => value || value === 0);
  return given.length ? `?${new URLSearchParams(given)}` : "";
}

export const get = (path, parameters = {}, patienceMs = PATIENCE_MS) =>
  send("GET", `api/v1/${path}${query(parameters)}`, null, patienceMs);

/** Returns a service's name as a part of a URL path. */
export function inPath(service) {
  if (!service) throw new Error(t("This address names no service.", "此地址没有指定服务。"));
  const segments = service.split("/");
  // Browsers and proxies resolve these segments even if they are escaped, which would select another service.
  if (segments.some((each) => [".", ".."].includes(each)))
    throw new Error(
      t(
        'The console cannot open this service, because a part of its name is "." or "..". Use the command line.',
        "该服务名称中有一段为“.”或“..”，控制台无法打开。请使用命令行。",
      ),
    );
  return segments.map(encodeURIComponent).join("/");
}

/** Returns the address of a view. It keeps the selected namespace. */
export const link = (view, parameters = {}) => `#/${view}${query({ namespace: place().namespace, ...parameters })}`;

export const [ALL_NAMESPACES, NO_NAMESPACE] = ["*", "/"];

/** Returns the selected namespace, which is the identity's by default, or "" if all are selected. */
export function namespace() {
  const selected = place().namespace ?? session.grants?.namespace ?? "";
  return selected === ALL_NAMESPACES ? "" : selected;
}

/** Returns the namespace of a new key, or "" for none. */
export const keyNamespace = () => (namespace() || session.grants?.namespace || "").replace(NO_NAMESPACE, "");

/** Returns the current view and its parameters. They are kept in the URL, so they survive a reload. */
export function place() {
  const [view, parameters] = location.hash.slice(2).split("?");
  return { view: view || "overview", ...Object.fromEntries(new URLSearchParams(parameters)) };
}

export function amendPlace(changes) {
  const { view, ...parameters } = { ...place(), ...changes };
  history.replaceState(null, "", link(view, parameters));
  refresh();
}

export const refresh = () => dispatchEvent(new Event("refresh"));
