// Builds and updates elements, and formats numbers. Strings only ever become text nodes or attribute values, never HTML.

function build(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes ?? {})) {
    if (value !== false && value != null) element.setAttribute(name, value === true ? "" : value);
  }
  element.append(...present(children));
  return element;
}

const present = (children) => children.flat(Infinity).filter((child) => child || child === 0);

export const html = (tag, attributes, ...children) => build(document.createElement(tag), attributes, children);
export const svg = (tag, attributes, ...children) =>
  build(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);

/** Gives `parent` these children by changing only what differs, which keeps focus, scrolling, selections and videos. */
export function render(parent, ...children) {
  const wanted = present(children).map((child) => (child instanceof Node ? child : new Text(child)));
  wanted.forEach((child, index) => {
    const old = parent.childNodes[index];
    if (!old) parent.append(child);
    else if (old.nodeName !== child.nodeName || old.id !== child.id) old.replaceWith(child);
    else if (old instanceof Text) old.data === child.data || (old.data = child.data);
    else if (!old.hasAttribute("data-keep")) {
      for (const name of old.getAttributeNames()) if (!child.hasAttribute(name)) old.removeAttribute(name);
      for (const { name, value } of child.attributes)
        if (old.getAttribute(name) !== value) old.setAttribute(name, value);
      render(old, [...child.childNodes]);
    }
  });
  while (parent.childNodes.length > wanted.length) parent.lastChild.remove();
}

/** Returns the page's address with other values for some fields. An empty list removes one. */
export function address(changes) {
  const fields = new URLSearchParams(location.hash.slice(1));
  for (const [name, values] of Object.entries(changes)) {
    fields.delete(name);
    for (const value of [values].flat()) fields.append(name, value);
  }
  return `#${fields}`;
}

/** Returns the value by which the address selects a run. */
export const runKey = (source, run) => `${source}:${run.id}@${run.uid}`;

const UNKNOWN = "–";
const format = (options) => {
  const formatter = new Intl.NumberFormat("en", options);
  return (value) => (value == null ? UNKNOWN : formatter.format(value));
};
const significant = format({ maximumSignificantDigits: 3 });
export const whole = format({ maximumFractionDigits: 0 });
export const compact = format({ notation: "compact", maximumSignificantDigits: 3 });
export const score = (value) => (Math.abs(value) >= 100 ? whole : significant)(value);
export function traffic(bytes) {
  const power = Math.min(3, Math.floor(Math.log10(Math.max(1, bytes)) / 3));
  return bytes == null ? UNKNOWN : `${significant(bytes / 1000 ** power)} ${["", "k", "M", "G"][power]}B/s`;
}
export const plural = (number, noun) => `${whole(number)} ${noun}${number === 1 ? "" : "s"}`;
/** Capitalises the first word, unless it is a name such as `pong-0` or `spec.storage`. */
export const sentence = (words) => (/^[a-z]+([\d_]|[-./]\w)/.test(words) ? words : words.charAt(0).toUpperCase() + words.slice(1));

export function duration(seconds) {
  const [days, hours, minutes] = [seconds / 86400, (seconds / 3600) % 24, (seconds / 60) % 60].map(Math.floor);
  const join = (first, number, unit) => (number ? `${first} ${number} ${unit}` : first);
  if (days) return join(`${days} d`, hours, "h");
  if (hours) return join(`${hours} h`, minutes, "min");
  return minutes ? join(`${minutes} min`, Math.floor(seconds % 60), "s") : `${Math.floor(seconds)} s`;
}

export function moment(unixSeconds) {
  const date = new Date(unixSeconds * 1000);
  const isToday = date.toDateString() === new Date().toDateString();
  const day = isToday ? { second: "2-digit" } : { month: "short", day: "numeric" };
  return date.toLocaleString("en", { ...day, hour: "2-digit", minute: "2-digit", hourCycle: "h23" });
}

const TONES = {
  good: ["Succeeded", "finished"],
  live: ["Running", "Finishing", "training"],
  warning: ["Degraded", "Interrupted", "slow", "waiting", "silent"],
  bad: ["Failed", "lost", "stalled", "isolated"],
  joining: ["catching up"],
};

/** Returns the CSS class that colours a run's state or a learner's condition. */
export const tone = (state) => Object.keys(TONES).find((name) => TONES[name].includes(state)) ?? "idle";
export const chip = (state, label = state) => html("span", { class: `chip ${tone(state)}` }, label);
/** A run's state. Its success is green only if no verdict takes from it. */
export const runTone = ({ state, verdict }) => (state === "Succeeded" && verdict && verdict.look !== "better" ? "idle" : tone(state));
export const runChip = (run) => html("span", { class: `chip ${runTone(run)}` }, run.state);
export const showVerdict = (verdict) =>
  verdict &&
  html(
    "div",
    { class: `verdict ${verdict.look}` },
    html("strong", null, verdict.label),
    " ",
    html("b", null, verdict.difference),
    " ",
    html("small", null, verdict.interval, html("span", { class: "pairs" }, verdict.interval && ", ", verdict.pairs)),
    verdict.caveat && html("small", { class: "caveat" }, verdict.caveat),
  );
export const banner = (level, title, message) =>
  html("p", { class: `banner ${level}`, role: "status" }, html("b", null, title), " ", message);
export const empty = (title, ...hint) => html("div", { class: "empty" }, html("b", null, title), html("p", null, hint));
export const card = (id, title, tools, ...content) =>
  html(
    "section",
    { id, class: "card", "aria-label": title },
    html("header", null, html("h2", null, title), tools),
    content,
  );
export const numbers = (...figures) => figures.map((figure) => html("td", { class: "number" }, figure));
/** Returns cells that show their own headings on a narrow screen, where the table has none. */
export const labelled = (cells, style = "number") =>
  Object.entries(cells).map(([label, content]) => html("td", { class: style, "data-label": label }, content));
export const progress = (run) =>
  html("progress", { value: run.steps, max: run.total_steps || 1, "aria-label": "Progress" });
export const percent = (run) => `${Math.floor(Math.min(1, run.steps / (run.total_steps || Infinity)) * 100)}%`;

/** `columns` are [heading, class, more attributes]; the class `number` aligns a column to the right. */
export function table(columns, ...bodies) {
  const headings = columns.map(([heading, style, more]) => html("th", { scope: "col", class: style, ...more }, heading));
  return html("table", null, html("thead", null, html("tr", null, headings)), bodies);
}
