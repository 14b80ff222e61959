// The login page, and the user's name and logout button in the header.
// The login page is shown at the address that was opened, so a shared link survives the login.

import { LINK_PATH, SESSION_PATH, send, session } from "./api.js";
import { h, update } from "./dom.js";
import { button } from "./parts.js";
import { isChinese, t, timeText } from "./words.js";

const CODE_MARK = "#code=";
// An idle view sends no request that could fail, so the session is also polled.
const CHECK_MS = 3000;
const pause = () => new Promise((resolve) => setTimeout(resolve, CHECK_MS));
let isLoggingIn = false;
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
];
const translated = (message) => (isChinese() && REFUSALS.find(([pattern]) => pattern.test(message))?.[1]) || message;

/** Returns the current fields of `session`. */
async function read() {
  try {
    return { needsLink: false, ...(await send("GET", SESSION_PATH)) };
  } catch (error) {
    // Only a proxy refuses this request, such as that of "waypost ui".
    if (error.status !== 401) throw error;
    return { mode: "enforced", name: "", ends_ms: 0, login_refusal: error.message, needsLink: error.field === "link" };
  }
}

/** Resolves when the user may see the console, showing the login page until then if necessary. */
export async function logIn() {
  await redeemAddress(location.pathname);
  const [notice, isWanted] = [sessionStorage.waypostNotice, "waypostNotice" in sessionStorage];
  delete sessionStorage.waypostNotice;
  Object.assign(session, await read().catch(() => null)); // The banner reports the error.
  if (isLockedOut(session) || (isWanted && session.mode !== "open" && !session.ends_ms)) await showPage(notice);
  session.check = check;
  keepChecking();
}

/** Exchanges the one-time code in a "waypost ui" link for a key, which all tabs share. Returns whether it was valid. */
async function redeem(link) {
  const code = link.split(CODE_MARK).at(-1).trim();
  const response = await fetch("key", { headers: { "X-Waypost-Key": encodeURIComponent(code) } });
  if (response.ok) localStorage.waypostKey = (await response.json()).key;
  return response.ok;
}

/** Redeems the code in the address bar, if there is one, and puts `next` in its place. */
async function redeemAddress(next) {
  const { hash } = location;
  if (!hash.startsWith(CODE_MARK)) return;
  history.replaceState(null, "", next);
  await redeem(hash).catch(() => false); // The login page offers a new link.
}

async function keepChecking() {
  await pause();
  await check();
  keepChecking();
}

/** Follows changes of the grants, and leaves the console if its user has changed. */
async function check() {
  const now = await read().catch(() => null);
  if (!now || !session.check || isLoggingIn) return;
  const hasEnded = session.ends_ms && !now.ends_ms;
  const notice = hasEnded ? t("Your session has ended. Log in again.", "会话已结束，请重新登录。") : undefined;
  if ((hasEnded || isLockedOut(now)) && session.name && document.querySelector("dialog").open) {
    session.newLogin = logInAgain(now, notice);
    return session.newLogin;
  }
  if (hasEnded || isLockedOut(now) || (session.mode && now.name !== session.name)) await restart(notice);
  Object.assign(session, now);
}

/**
 * Shows the login page without a reload, which would lose the text in the open dialog. That text may be a
 * secret. It therefore stays in memory, outside the document, and only the same identity gets it back.
 */
async function logInAgain(now, notice) {
  const [{ name }, { hash }, focused] = [session, location, document.activeElement];
  const [page, dialog] = [[...document.body.children], document.querySelector("dialog")];
  dialog.close();
  document.body.replaceChildren(...page.map((each) => each.cloneNode()));
  document.querySelector("main").classList.remove("stale");
  Object.assign(session, now);
  const promise = t(
    `To continue your unsaved change, log in as ${name} without reloading this page.`,
    `如需继续未保存的更改，请以 ${name} 的身份登录，且不要刷新此页面。`,
  );
  await showPage([notice, promise].filter(Boolean).join(" "));
  if (session.name !== name || location.hash !== hash) await restart();
  document.body.replaceChildren(...page);
  dialog.showModal();
  focused.focus();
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
    await send("DELETE", SESSION_PATH);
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
  const { name, ends_ms, login_refusal } = session;
  if (ends_ms) return button(t(`Log out (${name})`, `退出登录（${name}）`), logOut);
  if (login_refusal === "") return button(t("Log in", "登录"), () => restart(""));
  return name && h("small", t(`Identity: ${name}`, `身份：${name}`));
}

/** Shows the login page, and resolves when this tab or another one has logged in. */
async function showPage(notice) {
  const { promise, resolve } = Promise.withResolvers();
  /** Leaves the page if the user may, and returns the session. */
  async function proceed() {
    const now = await read();
    if (!isLoggingIn) return now;
    if (now.ends_ms || (isLockedOut(session) && !isLockedOut(now))) resolve(Object.assign(session, now));
    else if (now.needsLink !== session.needsLink) {
      Object.assign(session, now);
      drawPage(notice, proceed, resolve);
    }
    return now;
  }
  const look = () => proceed().catch(() => null);
  // A link that is pasted into the address bar changes only the fragment, so the page does not load again.
  const onAddress = (event) => redeemAddress(event.oldURL).then(look);
  isLoggingIn = true;
  addEventListener("hashchange", onAddress);
  drawPage(notice, proceed, resolve);
  while (!(await Promise.race([promise, pause()]))) await Promise.race([promise, look()]);
  isLoggingIn = false;
  removeEventListener("hashchange", onAddress);
  document.querySelector("main").replaceChildren();
}

function drawPage(notice, proceed, leave) {
  const [header, main] = [document.querySelector("header"), document.querySelector("main")];
  const root = document.documentElement;
  const title = t("Log in", "登录");
  root.lang = t("en", "zh-CN");
  if (localStorage.waypostTheme) root.dataset.theme = localStorage.waypostTheme;
  document.title = `${title} · Waypost`;
  const switchLanguage = () => {
    localStorage.waypostLanguage = t("zh", "en");
    drawPage(session.newLogin ? notice : "", proceed, leave);
  };
  update(header, h("strong", "Waypost"), button(t("中文", "English"), switchLanguage));
  const status = [notice, translated(session.why_ended)].filter(Boolean).join(" ");
  const canLogIn = isSecureContext && !session.login_refusal;
  main.replaceChildren(
    h(
      "section",
      { style: "width: min(100%, 28rem); margin: 8vh auto 0" },
      h("h1", title),
      status && h("p", { role: "status" }, status),
      session.needsLink ? linkForm(proceed) : canLogIn ? tokenForm(proceed) : refusal(),
      !isLockedOut(session) && button(t("Continue without logging in", "不登录，继续"), leave),
    ),
  );
  main.querySelector("input, form button")?.focus();
}

/** Creates a form for one secret. `act` receives it, and returns a problem or nothing. */
function form(label, autocomplete, act, before, after) {
  const problem = h("p.bad", { role: "alert" });
  const input = h("input", { type: "password", required: "", autocomplete, style: "width: 100%; margin-top: 6px" });
  async function onsubmit(event) {
    event.preventDefault();
    update(problem);
    update(problem, await act(input.value).catch((error) => translated(error.message)));
  }
  return h("form.stack", { onsubmit }, before, h("label", label, input), problem, h("button.primary", t("Log in", "登录")), after);
}

function tokenForm(proceed) {
  async function act(token) {
    await send("POST", SESSION_PATH, { token });
    if ((await proceed()).ends_ms) return "";
    return t(
      'The browser did not keep the session. Allow cookies and use HTTPS, or run "waypost ui".',
      "浏览器没有保存会话。请允许 Cookie 并使用 HTTPS，或运行 waypost ui。",
    );
  }
  const hint = h("small", t("For read-only access, ask an admin to run:", "如需只读权限，请管理员运行："), " ", h("code", "waypost allow NAME --viewer"));
  return form(t("Token or connection string", "令牌或连接字符串"), "current-password", act, null, hint);
}

/** Creates the form for "waypost ui" and "waypost up", which admit only those who can read their terminal. */
function linkForm(proceed) {
  const outcome = h("p", { role: "status" });
  async function ask() {
    const printed = t("The terminal now shows a new link. Paste it below.", "终端中已显示新链接。请将它粘贴到下方。");
    update(outcome, await send("POST", LINK_PATH).then(() => printed, (error) => error.message));
  }
  async function act(link) {
    const isValid = await redeem(link).catch(() => true); // The next request explains a lost connection.
    await proceed();
    return isValid ? "" : t("This link is incomplete, or has been used. Print a new one.", "此链接不完整或已被使用。请生成新链接。");
  }
  const explanation = t(
    'Each browser needs its own link from the terminal in which "waypost ui" or "waypost up" runs.',
    "每个浏览器都需要单独的链接，该链接来自运行 waypost ui 或 waypost up 的终端。",
  );
  const steps = [h("p", explanation), button(t("Print a new link in the terminal", "在终端中生成新链接"), ask), outcome];
  return form(t("New link", "新链接"), "one-time-code", act, steps);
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
