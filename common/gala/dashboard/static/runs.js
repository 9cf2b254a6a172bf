// The list of all runs.
import {
  banner,
  chip,
  compact,
  duration,
  empty,
  html,
  moment,
  percent,
  progress,
  score,
  sentence,
  table,
  whole,
} from "./dom.js";

const COLUMNS = [
  ["Run"],
  ["State"],
  ["Progress"],
  ["Learners", "number"],
  ["Return", "number"],
  ["Final score", "number"],
  ["Steps/s", "number"],
  ["Time", "number"],
  ["Started", "number"],
];
const ACTIVE = ["Pending", "Starting", "Running", "Degraded", "Finishing"];

/** Returns the banner for a reading's error, or null. */
export function showError({ error, value }) {
  if (!error) return null;
  const message = `${sentence(error.message)}. ${value ? "This is the last known state. " : ""}Trying again…`;
  return banner("bad", error.is_unreachable ? "Cluster unreachable." : "Cannot be read.", message);
}

function showRow(source, run, isAmbiguous) {
  const figures = [
    whole(run.learners),
    score(run.mean_return),
    score(run.score),
    whole(run.steps_per_second),
    duration(run.seconds),
    moment(run.start_time),
  ];
  const link = html(
    "a",
    { href: `#${new URLSearchParams({ source: source.id, run: run.id })}` },
    isAmbiguous ? run.id : run.name,
  );
  return html(
    "tr",
    null,
    html("td", { class: "name" }, link, html("small", null, `${run.algorithm} · ${run.environment}`)),
    html("td", null, chip(run.state)),
    html(
      "td",
      { class: `progress ${ACTIVE.includes(run.state) ? "live" : "idle"}` },
      progress(run),
      html("small", null, `${percent(run)} · ${compact(run.steps)} of ${compact(run.total_steps)} steps`),
    ),
    figures.map((figure) => html("td", { class: "number" }, figure)),
  );
}

function showRuns(source, runs) {
  if (!runs.length) {
    const commands = source.id === "local" ? "gala init && gala run" : "gala submit galarun.yaml";
    return empty("No runs yet", "A run appears here as soon as it starts: ", html("code", null, commands));
  }
  const ordered = runs.toSorted(
    (a, b) => ACTIVE.includes(b.state) - ACTIVE.includes(a.state) || b.start_time - a.start_time,
  );
  const byName = Map.groupBy(runs, (run) => run.name);
  const rows = ordered.map((run) => showRow(source, run, byName.get(run.name).length > 1));
  return html("div", { class: "scroll" }, table(COLUMNS, html("tbody", null, rows)));
}

/** `readings` has the list of each source, by its id. `note` is the reason why no source is a cluster. */
export function showList(sources, readings, note) {
  const section = (title, place, ...content) =>
    html(
      "section",
      { class: "card", "aria-label": title },
      html("header", null, html("h2", null, title), html("small", null, place)),
      content,
    );
  return html(
    "div",
    { id: "list", class: "page" },
    html("h1", null, "Runs"),
    sources.map((source) => {
      const reading = readings[source.id] ?? {};
      const content = reading.value ? showRuns(source, reading.value) : !reading.error && empty("Loading…");
      return section(source.title, source.place, html("div", null, showError(reading)), content);
    }),
    note && section("Cluster", "", empty("Not connected", `${sentence(note)}.`)),
  );
}
