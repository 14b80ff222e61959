// API requests and URL routing. All paths are relative, so the console works behind a path-prefix proxy.

export const session = { isDemo: false };

/** Exchanges the one-time code in a "waypost ui" link for a key, which is stored for this tab. */
export async function signIn() {
  if (!location.hash.startsWith("#code=")) return;
  const code = location.hash.slice("#code=".length);
  history.replaceState(null, "", location.pathname);
  const response = await fetch("key", { headers: { "X-Waypost-Key": code } });
  if (response.ok) sessionStorage.waypostKey = (await response.json()).key;
}

export async function send(method, path, body, timeoutMs = 15000) {
  const response = await fetch(path, {
    method,
    body: body && JSON.stringify(body),
    headers: { "X-Waypost-Key": sessionStorage.waypostKey ?? "open" },
    signal: AbortSignal.timeout(timeoutMs),
  });
  session.isDemo ||= response.headers.has("x-waypost-demo");
  if (response.ok) return response.json();
  const problem = await response.json().catch(() => ({}));
  throw Object.assign(new Error(problem.detail ?? response.statusText), { status: response.status });
}

function query(parameters) {
  const given = Object.entries(parameters).filter(([, value]) => value || value === 0);
  return given.length ? `?${new URLSearchParams(given)}` : "";
}

export const get = (path, parameters = {}, timeoutMs = 15000) =>
  send("GET", `api/v1/${path}${query(parameters)}`, null, timeoutMs);
export const inPath = (service) => service.split("/").map(encodeURIComponent).join("/");
export const link = (view, parameters = {}) => `#/${view}${query(parameters)}`;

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
