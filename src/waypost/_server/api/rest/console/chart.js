// A time series chart. The element outlives each refresh, so its cursor and hidden series do too.

import { h, update } from "./dom.js";
import { t, timeText } from "./words.js";

const HEIGHT = 190;
const NEAR_PX = 8; // The distance from a mark within which the cursor shows the mark's text.
const CLOCK = new Intl.DateTimeFormat("sv", { timeStyle: "short" });
let uPlot = null;
let attempts = 0;

/** Loads the chart library. Call it before creating a chart. */
export async function loadCharts() {
  // A browser remembers that an import has failed, so each attempt needs its own address.
  uPlot ??= (await import(`./uplot-1.6.32.js#${attempts++}`)).default;
}

/**
 * Creates a chart from { title, times, series, marks, format, topMin }. Times are Unix seconds, a series
 * is { label, tone, values }, and a mark is { time, tone, label, text }. A tone is a CSS class.
 * `topMin` is the least height of the axis, so that negligible values look negligible.
 */
export const chart = (model) =>
  h("section", h("h2", model.title), Object.assign(h("time-chart", { role: "group", "aria-label": model.title }), { model }));

class TimeChart extends HTMLElement {
  #observer = new ResizeObserver(() => this.#plot?.setSize({ width: this.clientWidth, height: HEIGHT }));
  #plot = null;
  #shape = "";
  #content = "";
  #colors = new Map();
  #hint = null;

  connectedCallback() {
    this.#observer.observe(this);
    this.adopt(this);
  }

  disconnectedCallback() {
    this.#observer.disconnect();
    this.#plot?.destroy();
    this.#shape = "";
  }

  /** Takes over the data of a newer element. See `update` in dom.js. */
  adopt({ model }) {
    this.model = model;
    const data = [model.times, ...model.series.map((each) => each.values)];
    const labels = model.series.map((each) => [each.label, each.tone]);
    const shape = JSON.stringify([model.title, labels, document.documentElement.dataset.theme]);
    const content = JSON.stringify([data, model.marks]);
    if (shape !== this.#shape) {
      this.#plot?.destroy();
      this.#colors.clear();
      this.#hint = h("div.hint");
      this.#plot = new uPlot(this.#options(), data, this);
      this.#plot.over.append(this.#hint);
    } else if (content !== this.#content) this.#plot.setData(data);
    [this.#shape, this.#content] = [shape, content];
  }

  /** Returns the color of a CSS class, because a canvas cannot use style sheets. */
  #color(tone) {
    if (!this.#colors.has(tone)) {
      const probe = this.appendChild(h(`span.${tone}`));
      this.#colors.set(tone, getComputedStyle(probe).color);
      probe.remove();
    }
    return this.#colors.get(tone);
  }

  #options() {
    const { format, series, topMin } = this.model;
    const lines = { stroke: this.#color("gridline"), width: 1 };
    const axis = { stroke: this.#color("soft"), grid: lines, ticks: { show: false }, font: "11px system-ui" };
    const clock = (seconds, step) => (step < 60 ? timeText(seconds * 1000).slice(-8) : CLOCK.format(seconds * 1000));
    const line = ({ label, tone }) => ({
      label,
      stroke: this.#color(tone),
      fill: this.#color(tone).replace(")", ", 0.09)"),
      width: 1.5,
      // A value between two gaps has no line, so it needs a point.
      points: { show: false, filter: (plot, at) => isolated(plot.data[at]), size: 4 },
      value(plot, value, at, index) {
        const shown = index === null ? plot.data[at].at(-1) : value;
        return shown == null ? "–" : format(shown);
      },
    });
    const time = (_, seconds) => (seconds ? clock(seconds, 1) : t("latest", "最新"));
    return {
      width: this.clientWidth,
      height: HEIGHT,
      padding: [26, 24, 0, 0],
      cursor: { y: false, drag: { x: false }, sync: { key: "charts" } },
      scales: { y: { range: (_, __, top) => [0, Math.max(topMin, (top ?? 0) * 1.1)] } },
      axes: [
        { ...axis, size: 24, space: 70, values: (_, ticks, __, ___, step) => ticks.map((each) => clock(each, step)) },
        { ...axis, size: 50, values: (_, ticks) => ticks.map(format) },
      ],
      series: [{ label: t("Time", "时间"), value: time }, ...series.map(line)],
      hooks: { draw: [(plot) => this.#drawMarks(plot)], setCursor: [(plot) => this.#explainMarks(plot)] },
    };
  }

  #drawMarks(plot) {
    const [{ ctx, bbox }, scale] = [plot, uPlot.pxRatio];
    const freeUntil = [ctx.canvas.width, ctx.canvas.width]; // For each of the two rows of labels.
    ctx.save();
    Object.assign(ctx, { font: `${10 * scale}px system-ui`, textAlign: "left", textBaseline: "bottom", lineWidth: scale });
    ctx.setLineDash([3 * scale, 3 * scale]);
    // The newest mark comes first, so that its label wins where labels would overlap.
    for (const { time, tone, label } of this.model.marks.toReversed()) {
      const x = Math.round(this.#position(time, true));
      ctx.fillStyle = ctx.strokeStyle = this.#color(tone);
      ctx.stroke(new Path2D(`M${x} ${bbox.top}v${bbox.height}`));
      const width = ctx.measureText(label).width;
      const left = Math.min(x - width / 2, ctx.canvas.width - width);
      const row = freeUntil.findIndex((end) => left + width <= end);
      if (row < 0) continue;
      ctx.fillText(label, left, bbox.top - (2 + 12 * row) * scale);
      freeUntil[row] = left - 6 * scale;
    }
    ctx.restore();
  }

  /** The series end a few seconds ago, so a newer mark is drawn at their end. */
  #position(time, isOnCanvas) {
    return this.#plot.valToPos(Math.min(time, this.model.times.at(-1)), "x", isOnCanvas);
  }

  #explainMarks({ cursor }) {
    const near = this.model.marks.filter(
      ({ time }) => cursor.left >= 0 && Math.abs(this.#position(time) - cursor.left) < NEAR_PX,
    );
    update(
      this.#hint,
      near.map(({ time, text }) => h("div", `${timeText(time * 1000)} ${text}`)),
    );
  }
}

const isolated = (values) =>
  [...values.keys()].filter((at) => values[at] !== null && values[at - 1] == null && values[at + 1] == null);

customElements.define("time-chart", TimeChart);
