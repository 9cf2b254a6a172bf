// A metric against steps or time, drawn with uPlot, and the card that holds it.
import { card, compact, duration, empty, html, score, sentence, whole } from "./dom.js";

export const RETURN = "recentReturn";
export const COLOURS = 8;
const TIME_STEPS = [1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 1800, 3600, 7200, 21600, 43200, 86400, 604800];

/** Returns a colour of the style sheet as the canvas needs it, with light-dark() resolved. */
function colour(element, name) {
  element.style.color = `var(--${name})`;
  const resolved = getComputedStyle(element).color;
  element.style.color = "";
  return resolved;
}

/** Returns the card of the plot. `metrics` are titles by key, and undefined while they load. */
export function showPlot(metrics, hasPoints, route, caption) {
  const button = (name) =>
    html("button", { type: "button", "data-axis": name, "aria-pressed": String(name === route.axis) }, sentence(name));
  const titles = { [route.metric]: route.metric === RETURN ? "Training return" : route.metric, ...metrics };
  const options = Object.keys({ ...metrics, ...titles }).map((key) => html("option", { value: key }, titles[key]));
  const hint = route.metric === RETURN ? "The curve begins with the first finished episodes." : "";
  const plot = { id: "plot", "data-keep": true, role: "img", "aria-label": `${titles[route.metric]}: ${caption}` };
  const result = card(
    "curve",
    "Curve",
    [
      html("small", null, caption),
      html("div", { class: "switch", role: "group", "aria-label": "Horizontal axis" }, button("steps"), button("time")),
    ],
    hasPoints ? html("div", plot) : metrics ? empty("No values yet", hint) : empty("Loading…"),
  );
  result.querySelector("h2").replaceChildren(html("select", { id: "metric", "aria-label": "Metric" }, options));
  return result;
}

export class Curve {
  #plot = null;
  #style = "";
  #data = "";
  #losses = [];

  /**
   * Draws into `element`. Each of `lines` has a `label` and a `curve` of [x, mean, low, high]. `evaluations` are
   * [x, score], `losses` are [x, rank], and `axis` is "steps" or "time".
   */
  update(element, { lines, evaluations = [], losses = [] }, axis) {
    const labels = lines.map(({ label }) => label);
    const height = element.closest("#run") ? element.clientHeight - 28 : 380; // the legend is below
    const style = JSON.stringify([axis, labels, colour(element, "ink"), element.clientWidth, height]);
    if (style !== this.#style || !element.contains(this.#plot.root)) {
      this.#plot?.destroy();
      const options = { ...this.#options(element, labels, axis), width: element.clientWidth, height };
      this.#plot = new uPlot(options, options.series.map(() => []), element);
      [this.#style, this.#data] = [style, ""];
    }
    const data = JSON.stringify([lines, evaluations, losses]);
    if (data === this.#data) return;
    [this.#data, this.#losses] = [data, losses];
    element.classList.toggle("unevaluated", !evaluations.length);
    const columns = (points, count) => Array.from({ length: count }, (_, index) => points.map((each) => each[index]));
    this.#plot.setData(uPlot.join([...lines.map(({ curve }) => columns(curve, 4)), columns(evaluations, 2)]));
  }

  #options(element, labels, axis) {
    const [ink, muted, grid, bad] = ["ink", "muted", "line", "bad"].map((name) => colour(element, name));
    const strokes = labels.map((_, index) => colour(element, `series-${index % COLOURS}`));
    const { fontFamily } = getComputedStyle(element);
    const ticks = {
      stroke: muted,
      font: `12px ${fontFamily}`,
      ticks: { show: false },
      grid: { stroke: grid, width: 1 },
    };
    const value = (_, y) => (y == null ? "" : score(y));
    const limit = { width: 0, points: { show: false }, class: "hidden" };
    const x = axis === "time" ? duration : compact;
    return {
      padding: [12, 20, 0, 0],
      cursor: { y: false, drag: { x: false }, points: { show: false } },
      scales: { x: { time: false, range: (_, low, high) => [0, high || 1] } },
      axes: [
        {
          ...ticks,
          grid: { show: false },
          size: 28,
          space: 85,
          values: (_, all) => all.map(x),
          ...(axis === "time" && { incrs: TIME_STEPS }),
        },
        {
          ...ticks,
          size: 62,
          space: 40,
          values: (_, all) =>
            all.map((y) => (Math.abs(y) < 1e4 ? y.toLocaleString("en", { maximumSignificantDigits: 6 }) : compact(y))),
        },
      ],
      series: [
        {
          label: axis === "time" ? "Time" : "Steps",
          value: (_, at) => (at == null ? "" : (axis === "time" ? duration : whole)(at)),
        },
        ...labels.flatMap((label, index) => [
          {
            label,
            stroke: strokes[index],
            dash: index < COLOURS ? [] : [8, 6],
            width: 2.25,
            value,
            points: { show: (plot, at) => plot.data[at].filter((y) => y != null).length < 3 },
          },
          limit,
          limit,
        ]),
        { label: "Greedy evaluation", stroke: ink, paths: () => null, value, points: { show: true, size: 7, fill: ink } },
      ],
      bands: strokes.map((stroke, index) => ({
        series: [3 * index + 3, 3 * index + 2],
        fill: stroke.replace("rgb(", "rgba(").replace(")", ", 0.14)"),
      })),
      hooks: { draw: [(plot) => this.#drawLosses(plot, bad, fontFamily)] },
    };
  }

  #drawLosses(plot, stroke, fontFamily) {
    const { ctx, bbox } = plot;
    const scale = uPlot.pxRatio;
    let labelledUntil = -Infinity;
    ctx.save();
    Object.assign(ctx, { strokeStyle: stroke, fillStyle: stroke, lineWidth: scale, textBaseline: "bottom" });
    ctx.font = `600 ${12 * scale}px ${fontFamily}`;
    ctx.setLineDash([4 * scale, 4 * scale]);
    for (const [at, rank] of this.#losses) {
      const x = Math.min(plot.valToPos(at, "x", true), bbox.left + bbox.width);
      ctx.beginPath();
      ctx.moveTo(x, bbox.top);
      ctx.lineTo(x, bbox.top + bbox.height);
      ctx.stroke();
      const label = `learner ${rank} lost`;
      const width = ctx.measureText(label).width + 12 * scale;
      const start = x + width > bbox.left + bbox.width ? x - width : x;
      if (start < labelledUntil) continue;
      ctx.textAlign = "left";
      ctx.fillText(label, start + 6 * scale, bbox.top + bbox.height - 5 * scale);
      labelledUntil = start + width;
    }
    ctx.restore();
  }
}
