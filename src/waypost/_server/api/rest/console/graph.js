// Draws a directed graph whose edges are routed around its boxes. The layout library is large, so it
// is loaded on first use, and runs in a worker so that it cannot block the page.

import { refresh } from "./api.js";
import { h } from "./dom.js";
import { button, picture } from "./parts.js";
import { t } from "./words.js";

const [BOX_HEIGHT, CHAR_WIDTH, NAME_CHARS_MAX] = [44, 7.6, 26];
const LABEL = { width: 104, height: 16, layoutOptions: { "elk.edgeLabels.inline": true } };
const SCALE_MIN = 0.8; // A smaller graph would be hard to read, so it scrolls instead.
const OPTIONS = {
  "elk.algorithm": "layered",
  "elk.direction": "RIGHT",
  "elk.edgeRouting": "ORTHOGONAL",
  "elk.spacing.nodeNode": 14,
  "elk.spacing.edgeEdge": 8,
  "elk.layered.spacing.nodeNodeBetweenLayers": 14,
  "elk.layered.nodePlacement.strategy": "NETWORK_SIMPLEX",
};
const PAUSE_MS = 500; // The page waits this long for a layout, so that a quick one does not flicker.
let engine = null;
let attempts = 0;
let latest = { key: "" }; // The layout is kept while only the figures change, so that nothing moves.

// Long names often share their beginning, so the end is kept too.
const shortened = (name) =>
  name.length > NAME_CHARS_MAX ? `${name.slice(0, NAME_CHARS_MAX / 2 - 1)}…${name.slice(-NAME_CHARS_MAX / 2)}` : name;

/** Loads the library, and returns a function that lays out a graph. That function fails if the worker does. */
async function startEngine() {
  const worker = new Worker(new URL("elk-worker-0.13.0.js", import.meta.url));
  const failure = new Promise((resolve) => worker.addEventListener("error", resolve));
  try {
    // A browser remembers that an import has failed, so each attempt needs its own address.
    await import(`./elk-api-0.13.0.js#${attempts++}`);
  } catch (error) {
    worker.terminate();
    throw error;
  }
  const elk = new globalThis.ELK({ workerFactory: () => worker });
  return (graph) => Promise.race([elk.layout(graph), failure.then(() => Promise.reject(new Error("The worker has failed.")))]);
}

async function layOut(boxes, edges) {
  engine ??= startEngine();
  const layout = await engine;
  const index = new Map(boxes.map(({ name }, at) => [name, at]));
  const outgoing = (name) => edges.filter((each) => each.from === name).length;
  const incoming = (name) => edges.filter((each) => each.to === name).length;
  return layout({
    id: "graph",
    layoutOptions: OPTIONS,
    children: boxes.map(({ name }, at) => ({
      id: `box-${at}`,
      width: Math.max(112, 24 + CHAR_WIDTH * shortened(name).length),
      height: Math.max(BOX_HEIGHT, 9 * Math.max(outgoing(name), incoming(name))),
    })),
    edges: edges.map(({ from, to }, at) => ({
      id: `edge-${at}`,
      sources: [`box-${index.get(from)}`],
      targets: [`box-${index.get(to)}`],
      labels: [{ text: "-", ...LABEL }], // Every edge has room for a label, which may appear later.
    })),
  });
}

/** Starts a layout, and returns the object that gets its outcome. A late outcome refreshes the page. */
function begin(key, boxes, edges) {
  const work = { key };
  const done = layOut(boxes, edges).then(
    (layout) => Object.assign(work, { layout }),
    () => {
      engine = null;
      work.hasFailed = true;
    },
  );
  work.pause = Promise.race([done, new Promise((resolve) => setTimeout(resolve, PAUSE_MS))]).then((isReady) => {
    if (!isReady) done.then(refresh);
  });
  return work;
}

function failureNote() {
  const retry = () => {
    latest = { key: "" };
    refresh();
  };
  const text = t("The graph could not be loaded. The list below is complete.", "无法加载依赖图。下方的列表是完整的。");
  return h("div.row", h("p.bad", { role: "alert" }, text), button(t("Retry", "重试"), retry));
}

/** Draws boxes ({ name, note, tone, href, isFocus }) and edges ({ from, to, label, hint, tone }). */
export async function drawGraph(title, boxes, edges) {
  const key = JSON.stringify(edges.map(({ from, to }) => [from, to]));
  if (latest.key !== key) latest = begin(key, boxes, edges);
  const work = latest;
  await work.pause;
  if (work.hasFailed) return failureNote();
  if (!work.layout) return h("p.soft", t("Drawing the graph…", "正在绘制依赖图……"));
  const { width, height, children, edges: routes } = work.layout;
  const box = ({ name, note, tone, href, isFocus }, at) => {
    const { x, y, width, height } = children[at];
    const middle = { x: x + width / 2, y: y + height / 2 };
    return h(
      `svg:a.${tone}.${isFocus ? "focus" : ""}`,
      { href },
      h("title", name),
      h("rect", { x, y, width, height, rx: 5 }),
      h("text", { x: middle.x, y: middle.y - 3 }, shortened(name)),
      h("text.note", { x: middle.x, y: middle.y + 13 }, note),
    );
  };
  const edge = ({ label, hint, tone }, at) => {
    const [{ startPoint, bendPoints = [], endPoint }] = routes[at].sections;
    const [place] = routes[at].labels;
    const points = [startPoint, ...bendPoints, endPoint].map(({ x, y }) => `${x} ${y}`);
    return h(
      `g.route.${tone}`,
      h("title", hint),
      h("path.edge", { d: `M${points.join("L")}` }),
      h("text.note.over", { x: place.x + place.width / 2, y: place.y + 12 }, label),
    );
  };
  const drawing = picture(width, height, title, edges.map(edge), boxes.map(box));
  drawing.style.cssText = `min-width: ${width * SCALE_MIN}px; max-width: ${width * 1.1}px`;
  return h("div.scroll.graph", drawing);
}
