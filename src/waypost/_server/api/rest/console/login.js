// The login page, and the user's name and logout button in the header.
// The login page is shown at the address that was opened, so a shared link survives the login.

import { send, session } from "./api.js";
import { h, update } from "./dom.js";
import { isChinese, t, timeText } from "./words.js";

const PATH = "api/v1/session";
// An idle view sends no request that could fail, so the session is also polled.
const CHECK_MS = 3000;
const read = () => send("GET", PATH, null, CHECK_MS);
const isLockedOut = ({ mode, name }) => mode === "enforced" && !name;

const WHAT_TO_PASTE = "请粘贴 waypost allow 输出的那一行，或只粘贴其中的令牌。";
// The node's refusals are in English, and share one code.
const REFUSALS = [
  [/^The token is unknown/, "令牌无效：它已被吊销或替换，或属于另一个注册中心。请管理员用 waypost rotate 或 waypost allow 创建新令牌。"],
  [/^The token is incomplete/, "令牌不完整或有误。请重新复制。"],
  [/ has expired\. .*JWT/, "令牌已过期。请用有效的 JWT 重新登录。"],
  [/ has expired\./, "令牌已过期。请管理员用 waypost rotate 创建新令牌。"],
  [/^This text names a file/, "这段文本指向一个文件，而控制台无法读取文件。请粘贴该文件的内容，或在终端执行这一行后运行 waypost ui。"],
  [/^This connection string logs in with a JWT/, "此连接字符串使用 JWT 文件登录，而控制台无法读取文件。请将它设为 $WAYPOST 后运行 waypost ui，或粘贴 waypost allow 给出的令牌。"],
  [/^The text has no token/, `这段文本中没有令牌。${WHAT_TO_PASTE}`],
  [/^The text is neither/, `这段文本既不是令牌，也不是连接字符串。${WHAT_TO_PASTE}`],
  [/^The text has an address/, `这段文本只有地址，没有令牌。${WHAT_TO_PASTE}`],
  [/^This registry is not secured/, "此注册中心未开启保护，因此无需登录。请先运行 waypost secure。"],
  [/^Logging in from another machine/, "从其他机器登录需要 HTTPS。请使用节点的 HTTPS 端口。如果由代理提供 HTTPS，请让它设置 X-Forwarded-Proto，并用 --proxy-from 启动节点。"],
  [/^Only the console on a node's own port/, "只有节点自身端口上的控制台才能登录。使用 waypost ui 时，请将 $WAYPOST 设为带有效令牌的连接字符串，然后重新运行。"],
  [/^This link is for another browser/, "此链接属于另一个浏览器。请重新运行 waypost ui。"],
];
const translated = (message) => (isChinese() && REFUSALS.find(([pattern]) => pattern.test(message))?.[1]) || message;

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
    await showPage([notice, translated(session.why_ended)].filter(Boolean).join(" "));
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
      `集群未能记录此次退出，该会话在 ${until} 之前仍然有效。\n${error.message}`,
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
  const switchLanguage = () => {
    localStorage.waypostLanguage = t("zh", "en");
    restart("");
  };
  update(header, h("strong", "Waypost"), h("button", { type: "button", onclick: switchLanguage }, t("中文", "English")));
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
      update(problem, translated(error.message));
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
  if (isSecureContext) return h("p", translated(session.login_refusal));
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
