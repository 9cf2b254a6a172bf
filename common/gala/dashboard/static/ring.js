// Draws a run's learners in rank order on a circle, clockwise from the top, with their edges and nodes.
import { compact, plural, svg, tone } from "./dom.js";

const RADIUS = 212;
const MAX_WITH_SPEEDS = 16;
const USUAL = ["training", "finished", "stopped", "starting"];

const polar = (angle, radius) => [radius * Math.sin(angle), -radius * Math.cos(angle)];
const point = ([x, y]) => `${x.toFixed(1)} ${y.toFixed(1)}`;
const place = (at) => `translate(${point(at)})`;
const clamp = (low, value, high) => Math.min(high, Math.max(low, value));
const heading = (from, to) => Math.atan2(to[1] - from[1], to[0] - from[0]);

function towards(from, to, distance) {
  const angle = heading(from, to);
  return [from[0] + distance * Math.cos(angle), from[1] + distance * Math.sin(angle)];
}

function arc(from, to, radius) {
  const flags = `${Math.abs(to - from) > Math.PI ? 1 : 0} ${to > from ? 1 : 0}`;
  return `M${point(polar(from, radius))}A${radius} ${radius} 0 ${flags} ${point(polar(to, radius))}`;
}

const isUnusual = (learner) => learner.is_bypassed || !USUAL.includes(learner.condition);
export const describe = (learner) =>
  learner.is_bypassed && learner.condition !== "catching up" ? `${learner.condition}, bypassed` : learner.condition;

/** Returns {key, first, last} for each stretch of consecutive ranks with the same key. */
function findStretches(learners, keyOf) {
  const stretches = [];
  for (const learner of learners) {
    if (stretches.at(-1)?.key === keyOf(learner)) stretches.at(-1).last = learner.rank;
    else stretches.push({ key: keyOf(learner), first: learner.rank, last: learner.rank });
  }
  return stretches;
}

/** The places and sizes of the learners. A star has rank 0 in the middle. */
class Layout {
  constructor(ring) {
    this.first = ring.shape === "Star" ? 1 : 0;
    this.isRing = ring.shape === "Ring";
    this.learners = ring.learners;
    this.outer = ring.learners.slice(this.first);
    this.step = (2 * Math.PI) / Math.max(1, this.outer.length);
    this.size = clamp(1.2, 0.33 * this.step * RADIUS, 29);
  }

  angle = (rank) => (rank - this.first) * this.step - (this.outer.length === 2 ? Math.PI / 2 : 0);
  at = (rank) => (rank < this.first ? [0, 0] : polar(this.angle(rank), RADIUS));
  // In a large ring, a learner that needs attention is larger than the others.
  radius = (rank) => (rank < this.first ? 38 : Math.max(this.size, isUnusual(this.learners[rank]) ? 6 : 0));
}

function drawEdge(layout, [sender, receiver, kind], isDirected, isSelected) {
  const count = layout.outer.length;
  const distance = (receiver - sender + count) % count;
  const gap = Math.min(4, layout.size / 5);
  const [from, to] = [layout.at(sender), layout.at(receiver)];
  let path, before, end;
  if (distance === 1 && !layout.first && kind !== "bypass") {
    const stop = layout.angle(sender) + layout.step - (layout.radius(receiver) + gap) / RADIUS;
    const start = Math.min(stop, layout.angle(sender) + (layout.radius(sender) + gap) / RADIUS);
    [path, before, end] = [arc(start, stop, RADIUS), polar(stop - 0.03, RADIUS), polar(stop, RADIUS)];
  } else if (kind === "bypass" && layout.isRing && distance * layout.step > 0.6) {
    // Pass the skipped learners on the inside, clear of the text in the middle.
    const span = distance * layout.step;
    const depth = layout.size + 40;
    const bow = Math.max(16, RADIUS * Math.cos(span / 2) - RADIUS + depth);
    const along = (share) => {
      const bend = 4 * share * (1 - share);
      if (span > 1.9) return polar(layout.angle(sender) + share * span, RADIUS - depth * bend);
      const inwards = polar(layout.angle(sender) + span / 2, -bow * bend);
      return from.map((start, axis) => start + share * (to[axis] - start) + inwards[axis]);
    };
    const isClear = (at, rank) =>
      Math.hypot(at[0] - layout.at(rank)[0], at[1] - layout.at(rank)[1]) > layout.radius(rank) + gap;
    const points = Array.from({ length: 200 }, (_, index) => along(index / 200)).filter(
      (at) => isClear(at, sender) && isClear(at, receiver),
    );
    [path, before, end] = [`M${points.slice(0, -1).map(point).join("L")}`, points.at(-4), points.at(-1)];
  } else {
    // Curve towards the middle. A bypass between close learners bends enough to clear those that it skips.
    const span = Math.min(distance, count - distance) * layout.step;
    const depth = kind === "bypass" ? Math.max(46, 0.3 * span * RADIUS) : 0.3 * span * RADIUS;
    const spread = kind === "bypass" ? Math.max(0, 0.16 - span / 2) : 0;
    const control = (rank, sign) => polar(layout.angle(rank) + sign * spread, Math.max(30, RADIUS - depth));
    const [first, second] = layout.first ? [to, from] : [control(sender, -1), control(receiver, 1)];
    const start = towards(from, first, layout.radius(sender) + gap);
    [before, end] = [second, towards(to, second, layout.radius(receiver) + gap)];
    path = `M${point(start)}${layout.first ? "L" : `C${point(first)} ${point(second)} `}${point(end)}`;
  }
  const scale = kind === "bypass" ? clamp(0.8, layout.size / 16, 1.2) : clamp(0.5, layout.size / 22, 1);
  const hasArrow = isDirected && (layout.size >= 6 || kind === "bypass");
  const turn = `rotate(${((heading(before, end) * 180) / Math.PI).toFixed()}) scale(${scale})`;
  return svg(
    "g",
    { class: `edge ${kind}${isSelected ? " selected" : ""}`, "data-edge": `${sender}-${receiver}` },
    svg("path", { d: path }),
    hasArrow && svg("polygon", { points: "2,0 -10,-6 -7,0 -10,6", transform: `${place(end)} ${turn}` }),
  );
}

function drawEdges(layout, ring, selected) {
  // In a star and in an all-reduce, every edge has a twin in the other direction.
  const isDirected = !["Star", "All-reduce"].includes(ring.shape);
  const edges = new Map();
  for (const edge of ring.edges) {
    const [sender, receiver] = edge;
    const key = isDirected ? `${sender} ${receiver}` : `${Math.min(sender, receiver)} ${Math.max(sender, receiver)}`;
    if (!edges.has(key) || sender - receiver === layout.outer.length - 1) edges.set(key, edge);
  }
  const isDense = !layout.first && edges.size > 1.5 * ring.learners.length && edges.size > 12;
  const weight = isDense ? (edges.size > 150 ? "crowded" : "dense") : layout.first && edges.size > 32 ? "dense" : "";
  const ordered = [...edges.values()].sort((a, b) => (a[2] === "bypass") - (b[2] === "bypass"));
  const touches = (edge) => isDense && (edge[0] === selected || edge[1] === selected);
  return svg(
    "g",
    { class: weight },
    ordered.map((edge) => drawEdge(layout, edge, isDirected, touches(edge))),
  );
}

/** Draws a band behind each stretch of consecutive learners that share a node, with its name where that fits. */
function drawNodes(layout, selectedNode) {
  const stretches = findStretches(layout.outer, (learner) => learner.node);
  const isRound = layout.size >= 12;
  const width = isRound ? 2 * layout.size + 16 : 2 * layout.size + 18;
  return stretches
    .filter(({ key }) => key)
    .map(({ key: node, first, last }, index) => {
      const margin = isRound ? 0.001 : layout.step / 2 - Math.min(layout.step / 3, 0.012);
      const [from, to] = [layout.angle(first) - margin, layout.angle(last) + margin];
      const middle = (from + to) / 2;
      const angle = (last - first + 1) * layout.step;
      // The names of a cluster's nodes differ just before their domain.
      const name = node.split(".")[0];
      const shorten = (letters) => (name.length <= letters ? name : `…${name.slice(1 - letters)}`);
      const letters = Math.floor((Math.min(angle, 2.4) * RADIUS) / 7.5);
      let label = null;
      if (letters >= Math.min(name.length, 9)) {
        const room = Math.min(angle / 2, 1.2);
        const isBelow = Math.cos(middle) < -0.01;
        const line = isBelow
          ? arc(middle + room, middle - room, RADIUS + width / 2 + 15)
          : arc(middle - room, middle + room, RADIUS + width / 2 + 6);
        label = [
          svg("path", { id: `node-${index}`, class: "baseline", d: line }),
          svg("text", null, svg("textPath", { href: `#node-${index}`, startOffset: "50%" }, shorten(letters))),
        ];
      } else if (angle * RADIUS >= 18) {
        const side = Math.sin(middle) >= 0 ? "right" : "left";
        const turn = (middle * 180) / Math.PI + (side === "right" ? -90 : 90);
        const transform = `${place(polar(middle, RADIUS - width / 2 - 5))} rotate(${turn.toFixed(1)})`;
        label = svg("text", { class: side, transform }, shorten(9));
      }
      return svg(
        "g",
        { class: `node${node === selectedNode ? " selected" : ""}` },
        svg("title", null, node),
        svg("path", { d: arc(from, to, RADIUS), "stroke-width": width, "stroke-linecap": isRound ? "round" : "butt" }),
        label,
      );
    });
}

function drawLearner(layout, learner, selected) {
  const { rank, condition, steps_per_second: speed } = learner;
  const radius = layout.radius(rank);
  const isCentre = rank < layout.first;
  const caption = isCentre
    ? learner.role
    : layout.outer.length <= MAX_WITH_SPEEDS && speed
      ? `${compact(speed)}/s`
      : "";
  const label = `Learner ${rank}: ${describe(learner)}${learner.node ? `, on ${learner.node}` : ""}`;
  const cross = `M-1-1L1 1M1-1L-1 1`.replaceAll("1", (radius * 0.42).toFixed(1));
  return svg(
    "g",
    {
      class: `learner ${tone(condition)}${condition === "lost" ? " hollow" : ""}${radius < 12 ? " small" : ""}`,
      transform: place(layout.at(rank)),
      role: "radio",
      tabindex: rank === (selected ?? 0) ? 0 : -1,
      "aria-checked": String(rank === selected),
      "aria-label": label,
      "data-rank": rank,
      "data-condition": condition,
    },
    svg("title", null, label),
    svg("circle", { class: "halo", r: radius + 4.5 }),
    svg("circle", { class: "disc", r: radius }),
    radius < 12 && condition === "lost" && svg("path", { d: cross }),
    radius >= 12 && svg("text", { y: caption ? -6 : 0, "font-size": clamp(12, radius * 0.7, 19) }, rank),
    caption && svg("text", { class: "caption", y: 12 }, caption),
  );
}

/** Labels the learners that need attention, outside the circle, and in a large ring some ranks for orientation. */
function drawLabels(layout, selected) {
  const isSmall = layout.size < 12;
  const distance = RADIUS + Math.max(6, layout.size) + (layout.outer.some(({ node }) => node) ? 32 : 12);
  const labels = findStretches(layout.outer, (learner) => isUnusual(learner) && describe(learner))
    .filter(({ key }) => key)
    .map(({ key, first, last }) => {
      const ranks = first === last ? `learner ${first}` : `${first}–${last}`;
      const lines = [...(isSmall || first < last ? [ranks] : []), ...key.split(" ")];
      return { rank: (first + last) / 2, lines, style: tone(layout.learners[first].condition) };
    })
    .sort((a, b) => (b.style === "bad") - (a.style === "bad"));
  const every = 2 ** Math.round(Math.log2(layout.outer.length / 8));
  const ticks = [
    ...layout.outer.filter(({ rank }) => rank === selected),
    ...layout.outer.filter(({ rank }) => rank % every === 0),
  ];
  if (isSmall) labels.push(...ticks.map(({ rank }) => ({ rank, lines: [String(rank)], style: "tick" })));
  const taken = [];
  return labels.map(({ rank, lines, style }) => {
    const [width, height] = [9 * Math.max(...lines.map((line) => line.length)), 17 * lines.length];
    const [dx, dy] = polar(layout.angle(rank), 1);
    const reach = distance + (Math.abs(dx) * width + Math.abs(dy) * height) / 2;
    const [x, y] = [dx * reach, dy * reach];
    const overlaps = (box) =>
      Math.abs(box.x - x) < (box.width + width) / 2 + 6 && Math.abs(box.y - y) < (box.height + height) / 2 + 4;
    if (taken.some(overlaps)) return null;
    taken.push({ x, y, width, height });
    const spans = lines.map((line, index) => svg("tspan", { x: 0, y: 17 * (index - (lines.length - 1) / 2) }, line));
    return svg("text", { class: `label ${style}`, transform: place([x, y]) }, spans);
  });
}

function drawSummary(ring) {
  const count = (...conditions) => ring.learners.filter(({ condition }) => conditions.includes(condition)).length;
  const working = count("training", "slow", "isolated");
  const waiting = count("waiting");
  const state = working || waiting ? "training" : (["finished", "starting", "stopped"].find((each) => count(each)) ?? "training");
  const bypassed = ring.learners.filter((learner) => learner.is_bypassed);
  const gap = bypassed.length === 1 ? `learner ${bypassed[0].rank}` : plural(bypassed.length, "learner");
  const note = bypassed.length ? `closed around ${gap}` : waiting > 0 && `${waiting} waiting`;
  return svg(
    "g",
    { class: "summary" },
    ring.shape !== "Ring" && svg("ellipse", { rx: 104, ry: 66, cy: 8 }),
    svg("text", { class: "large", y: -14 }, `${working || count(state)} of ${ring.learners.length}`),
    svg("text", { y: 22 }, `${ring.learners.length === 1 ? "learner" : "learners"} ${state}`),
    note && svg("text", { class: "label warning", y: 46 }, note),
  );
}

/** Returns the picture. `selected` is a rank, or null. */
export function drawRing(ring, selected) {
  const layout = new Layout(ring);
  const hasNodes = ring.learners.some(({ node }) => node);
  const [width, height] = hasNodes ? [730, 640] : [680, 590];
  return svg(
    "svg",
    {
      class: "ring",
      viewBox: `${-width / 2} ${-height / 2} ${width} ${height}`,
      role: "radiogroup",
      "aria-label": "Learners",
    },
    svg("g", null, drawNodes(layout, ring.learners[selected]?.node)),
    drawEdges(layout, ring, selected),
    svg("g", null, !layout.first && drawSummary(ring)),
    svg(
      "g",
      null,
      ring.learners.map((learner) => drawLearner(layout, learner, selected)),
    ),
    svg("g", { "aria-hidden": "true" }, drawLabels(layout, selected)),
  );
}
