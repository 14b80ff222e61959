// The login page, and the user's name and logout button in the header.
// The login page is shown at the address that was opened, so a shared link survives the login.

import { send, session } from "./api.js";
import { h, update } from "./dom.js";
import { t, timeText } from "./words.js";

const PATH = "api/v1/session";
// An idle view sends no request that could fail, so the session is also polled.
const CHECK_MS = 3000;
const read = () => send("GET", PATH, null, CHECK_MS);
const isLockedOut = ({ mode, name }) => mode === "enforced" && !name;

/** Resolves when the user may see the console, showing the login page until then if necessary. */
export async function logIn() {
  await redeemCode();
  const [notice, isWanted] = [sessionStorage.waypostNotice, "waypostNotice" in sessionStorage];
  delete sessionStorage.waypostNotice;
  try {
    Object.assign(session, await read());
  } catch (error) {
    // The proxy of "waypost ui" refuses with 401. The banner reports every other error.
    if (error.status === 401) Object.assign(session, { mode: "enforced", login_refusal: error.message });
  }
  if (isLockedOut(session) || (isWanted && session.mode !== "open" && !session.ends_ms)) {
    await showPage([notice, session.why_ended].filter(Boolean).join(" "));
  }
  session.check = check;
  setInterval(check, CHECK_MS);
}

/** Exchanges the one-time code in a "waypost ui" link for a key, which all tabs share. */
async function redeemCode() {
  if (!location.hash.startsWith("#code=")) return;
  const code = location.hash.slice("#code=".length);
  history.replaceState(null, "", location.pathname);
  const response = await fetch("key", { headers: { "X-Waypost-Key": code } });
  if (response.ok) localStorage.waypostKey = (await response.json()).key;
}

/** Follows changes of the grants, and leaves the console if its user has changed. */
async function check() {
  const now = await read().catch(() => null);
  if (!now || !session.check) return;
  if (session.ends_ms && !now.ends_ms) {
    await restart(t("Your session has ended. Log in again.", "会话已结束，请重新登录。"));
  } else if (isLockedOut(now) || (session.mode && now.name !== session.name)) await restart();
  Object.assign(session, now);
}

/** Reloads the page, so that no data of the previous user remains. A notice opens the login page. */
function restart(notice) {
  session.check = null;
  if (notice !== undefined) sessionStorage.waypostNotice = notice;
  location.reload();
  return new Promise(() => {});
}

async function logOut() {
  session.check = null;
  try {
    await send("DELETE", PATH);
    restart(t("You have logged out.", "你已退出登录。"));
  } catch (error) {
    const until = timeText(session.ends_ms);
    const warning = t(
      `The cluster could not record the logout, so the session stays valid until ${until}. ${error.message}`,
      `集群未能记录此次退出，该会话在 ${until} 之前仍然有效。${error.message}`,
    );
    // The login page cannot show this, because the browser keeps its session if no node responded.
    if (error.status !== 401) alert(warning);
    restart("");
  }
}

/** Returns the header's element for the current user. */
export function account() {
  const button = (text, onclick) => h("button", { type: "button", onclick }, text);
  const { name, ends_ms, login_refusal } = session;
  if (ends_ms) return button(t(`Log out (${name})`, `退出登录（${name}）`), logOut);
  if (login_refusal === "") return button(t("Log in", "登录"), () => restart(""));
  return name && h("small", t(`Identity: ${name}`, `身份：${name}`));
}

/** Shows the login page, and resolves when this tab or another one has logged in. */
async function showPage(notice) {
  const [header, main] = [document.querySelector("header"), document.querySelector("main")];
  const root = document.documentElement;
  const title = t("Log in", "登录");
  root.lang = t("en", "zh-CN");
  if (localStorage.waypostTheme) root.dataset.theme = localStorage.waypostTheme;
  document.title = `${title} · Waypost`;
  update(header, h("strong", "Waypost"));
  let timer = 0;
  await new Promise((resolve) => {
    async function proceed() {
      const now = await read();
      if (now.ends_ms || (isLockedOut(session) && !isLockedOut(now))) resolve(Object.assign(session, now));
      return now.ends_ms;
    }
    timer = setInterval(() => proceed().catch(() => {}), CHECK_MS);
    const canLogIn = isSecureContext && !session.login_refusal;
    const back = h("button", { type: "button", onclick: resolve }, t("Continue without logging in", "不登录，继续"));
    main.replaceChildren(
      h(
        "section",
        { style: "width: min(100%, 28rem); margin: 8vh auto 0" },
        h("h1", title),
        notice && h("p", { role: "status" }, notice),
        canLogIn ? form(proceed) : refusal(),
        !isLockedOut(session) && back,
      ),
    );
    main.querySelector("input")?.focus();
  });
  clearInterval(timer);
  main.replaceChildren();
}

function form(proceed) {
  const problem = h("p.bad", { role: "alert" });
  const style = "width: 100%; margin-top: 6px";
  const input = h("input", { type: "password", required: "", autocomplete: "current-password", style });
  async function onsubmit(event) {
    event.preventDefault();
    update(problem);
    try {
      await send("POST", PATH, { token: input.value });
      if (await proceed()) return;
      const advice = t(
        'The browser did not keep the session. Allow cookies and use HTTPS, or run "waypost ui".',
        "浏览器没有保存会话。请允许 Cookie 并使用 HTTPS，或运行 waypost ui。",
      );
      update(problem, advice);
    } catch (error) {
      update(problem, error.message);
    }
  }
  return h(
    "form.stack",
    { onsubmit },
    h("label", t("Token or connection string", "令牌或连接字符串"), input),
    problem,
    h("button.primary", t("Log in", "登录")),
    h("small", t("For read-only access, ask an admin to run:", "如需只读权限，请管理员运行："), " ", h("code", "waypost allow NAME --viewer")),
  );
}

/** Explains why there is no form. A token that is typed into a plain HTTP page could be intercepted. */
function refusal() {
  if (isSecureContext) return h("p", session.login_refusal);
  const secure = `https://${location.hostname}:${session.https_port}/${location.hash}`;
  return [
    h(
      "p",
      t(
        "Logging in requires HTTPS, because others on the network could read a token that is sent over plain HTTP.",
        "登录需要 HTTPS，因为通过明文 HTTP 发送的令牌可能被网络上的其他人读取。",
      ),
    ),
    session.https_port > 0 && h("a", { href: secure }, t("Open this page over HTTPS", "通过 HTTPS 打开此页面")),
    h("small", t('You can also run "waypost ui" on your machine.', "也可以在本机运行 waypost ui。")),
  ];
}
