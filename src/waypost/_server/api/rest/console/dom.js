// Creates elements and patches the DOM in place, so that focus and input survive each refresh.
// Strings always become text nodes, so data from providers is never interpreted as HTML.

const OF_SVG = new Set(["svg", "g", "path", "rect", "circle", "text", "marker", "title", "svg:a"]);
const EVENTS = ["onclick", "oninput", "onsubmit"];
// An absent child leaves an empty text node, so that its siblings keep their positions when it appears.
const nodes = (children) => children.flat(Infinity).map((each) => (each || each === 0 ? each : ""));

/** Creates an element, as in h("p.soft", { title: "Hint" }, ...children). The attributes are optional. */
export function h(selector, ...children) {
  const [tag, ...classes] = selector.split(".");
  const element = OF_SVG.has(tag)
    ? document.createElementNS("http://www.w3.org/2000/svg", tag.replace("svg:", ""))
    : document.createElement(tag);
  if (classes.length) element.setAttribute("class", classes.join(" ").trim());
  const attributes = children[0]?.constructor === Object ? children.shift() : {};
  for (const [name, value] of Object.entries(attributes)) {
    if (EVENTS.includes(name)) element[name] = value;
    else if (value !== false && value != null) set(element, name, value);
  }
  element.append(...nodes(children));
  return element;
}

function set(element, name, value) {
  // The content security policy blocks the style attribute, but allows the style property.
  if (name === "style") element.style.cssText = value;
  else element.setAttribute(name, value);
}

/** Returns what the controls in a link, row or line act on, or nothing for any other node. */
function subjectsOf(node) {
  if (!node.matches?.("a, tbody > tr, li, p")) return [];
  const links = node.matches("a") ? [node] : [...node.querySelectorAll("a")];
  if (links.length) return links.map((each) => each.getAttribute("href"));
  return node.cells && node.querySelector("button") ? [node.cells[0].textContent] : [];
}

// The ways to recognize a node that has moved, best first. A row's later links may come and go.
const KEYS = [
  (node) => subjectsOf(node).join(" "),
  (node) => subjectsOf(node)[0],
  (node) => node.nodeName === "SECTION" && node.querySelector("h2")?.firstChild?.data,
];

/** Returns the present node, if any, that can become each wanted one. A node never gets another subject. */
function partnersOf(wanted, present) {
  const [partners, unused] = [[], new Set(present)];
  const pair = (at, node) => {
    if (node?.nodeName === wanted[at].nodeName && unused.delete(node)) partners[at] = node;
  };
  for (const keyOf of KEYS) {
    const byKey = Map.groupBy(unused, keyOf);
    wanted.forEach((node, at) => {
      const key = !partners[at] && keyOf(node);
      if (key) pair(at, byKey.get(key)?.shift());
    });
  }
  present.slice(0, wanted.length).forEach((node, at) => {
    if (!partners[at] && !subjectsOf(node).length) pair(at, node);
  });
  return [partners, unused];
}

/**
 * Returns a function that, if the element that has the focus now is gone by then, focuses what is left
 * around it. That is never another control, which the next key press would activate by mistake.
 */
export function focusKeeper() {
  const around = [];
  for (let each = document.activeElement; each && each !== document.body; each = each.parentElement) around.push(each);
  const isLost = () => document.activeElement === document.body || document.activeElement.closest("dialog:not([open])");
  return () => {
    if (around[0]?.isConnected) return;
    for (const each of around) {
      if (!each.isConnected || !isLost()) continue;
      if (!each.hasAttribute("tabindex")) each.tabIndex = -1;
      each.focus({ preventScroll: true });
    }
  };
}

export function update(parent, ...children) {
  const keepFocus = focusKeeper();
  patch(parent, children);
  keepFocus();
}

function patch(parent, children) {
  const wanted = nodes(children).map((each) => (each instanceof Node ? each : new Text(each)));
  const [partners, unused] = partnersOf(wanted, [...parent.childNodes]);
  for (const node of unused) node.remove();
  let next = parent.firstChild;
  wanted.forEach((node, at) => {
    const present = partners[at];
    // Moving a node would end its focus, so its siblings move around it.
    if (present === next || present?.contains(document.activeElement)) next = present.nextSibling;
    else parent.insertBefore(present ?? node, next);
    if (present instanceof Element) makeAlike(present, node);
    else if (present && present.data !== node.data) present.data = node.data;
  });
}

function makeAlike(present, node) {
  if (present.adopt) return present.adopt(node); // The element manages its own content.
  for (const name of present.getAttributeNames()) {
    const holdsFocus = name === "tabindex" && present === document.activeElement;
    if (!node.hasAttribute(name) && !holdsFocus) present.removeAttribute(name);
  }
  for (const { name, value } of node.attributes) {
    if (present.getAttribute(name) !== value) set(present, name, value);
  }
  for (const name of EVENTS) present[name] = node[name];
  if (node.type === "range") present.value = node.getAttribute("value");
  const selected = node.nodeName === "SELECT" && node.value;
  const wasSelected = selected !== false && present.querySelector("[selected]")?.value;
  patch(present, [...node.childNodes]);
  // Once the user has chosen an option, the attribute no longer selects one, as after the Back button.
  if (selected !== wasSelected) present.value = selected;
}
