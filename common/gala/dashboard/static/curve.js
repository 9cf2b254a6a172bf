// The return against steps or time, drawn with uPlot.
import { compact, duration, score, whole } from "./dom.js";

const TIME_STEPS = [1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 1800, 3600, 7200, 21600, 43200, 86400, 604800];

/** Returns a colour of the style sheet as the canvas needs it, with light-dark() resolved. */
function colour(element, name) {
  element.style.color = `var(--${name})`;
  const resolved = getComputedStyle(element).color;
  element.style.color = "";
  return resolved;
}

/** Drops the points of training that was lost and repeated, so that x ascends. */
function ascending(points, column) {
  let least = Infinity;
  return points
    .toReversed()
    .filter((each) => each[column] < least && ((least = each[column]), true))
    .reverse();
}

export class Curve {
  #plot = null;
  #style = "";
  #data = "";
  #losses = [];

  /** Draws `history` into `element`. `axis` is "steps" or "time". */
  update(element, history, axis) {
    const column = axis === "time" ? 0 : 1;
    const style = [axis, colour(element, "ink"), element.clientWidth, element.clientHeight].join();
    if (style !== this.#style || !element.contains(this.#plot.root)) {
      this.#plot?.destroy();
      this.#plot = new uPlot(this.#options(element, axis), [[], [], [], [], []], element);
      [this.#style, this.#data] = [style, ""];
    }
    const data = JSON.stringify([history.curve, history.evaluations, history.losses]);
    if (data === this.#data) return;
    this.#data = data;
    element.classList.toggle("unevaluated", !history.evaluations.length);
    this.#losses = history.losses.map((loss) => [loss[column], loss[2]]);
    const columns = (points, ...indices) => [column, ...indices].map((index) => points.map((each) => each[index]));
    const evaluations = history.evaluations.toSorted((a, b) => a[column] - b[column]);
    this.#plot.setData(uPlot.join([columns(ascending(history.curve, column), 2, 3, 4), columns(evaluations, 2)]));
  }

  #options(element, axis) {
    const [ink, muted, grid, live, band, bad] = ["ink", "muted", "line", "live", "band", "bad"].map((name) =>
      colour(element, name),
    );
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
      width: element.clientWidth,
      height: element.clientHeight - 28, // the legend is below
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
          size: 52,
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
        { label: "Training", stroke: live, width: 2.25, value, points: { show: (plot) => plot.data[0].length < 3 } },
        limit,
        limit,
        { label: "Evaluation", stroke: ink, paths: () => null, value, points: { show: true, size: 7, fill: ink } },
      ],
      bands: [{ series: [3, 2], fill: band }],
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
