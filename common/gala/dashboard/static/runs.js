// The list of all runs, in which they are sorted, filtered, grouped and selected.
import {
  address,
  banner,
  card,
  compact,
  empty,
  html,
  labelled,
  moment,
  numbers,
  percent,
  plural,
  progress,
  runChip,
  runKey,
  score,
  sentence,
  showVerdict,
  table,
  whole,
} from "./dom.js";

/** [the field that sorts it, heading, class] */
const COLUMNS = [
  ["name", "Run"],
  ["state", "State"],
  ["difference", "Verdict"],
  ["score", "Greedy score", "number"],
  ["sampled_score", "Sampled score", "number"],
  ["mean_return", "Training return", "number"],
  ["steps", "Progress"],
  ["learners", "Learners", "number"],
  ["steps_per_second", "Steps/s", "number"],
  ["seconds", "Time", "number"],
  ["start_time", "Started", "number"],
];
const ACTIVE = ["Pending", "Starting", "Running", "Degraded", "Finishing"];

/** Returns the banner for a reading's error, or null. */
export function showError({ error, value }) {
  if (!error) return null;
  const message = `${sentence(error.message)}. ${value ? "This is the last known state. " : ""}Trying again…`;
  return banner("bad", error.is_unreachable ? "Cluster unreachable." : "Cannot be read.", message);
}

/** `sort` is a field, after a minus if it descends. Unknown values come last; without a field, active runs first. */
function order(runs, sort) {
  const [sign, field] = sort.startsWith("-") ? [-1, sort.slice(1)] : [1, sort];
  const compare = (a, b) => (typeof a === "string" ? a.localeCompare(b, "en", { numeric: true }) : a - b);
  return runs.toSorted(
    (a, b) =>
      (a[field] == null) - (b[field] == null) ||
      (a[field] != null && sign * compare(a[field], b[field])) ||
      ACTIVE.includes(b.state) - ACTIVE.includes(a.state) ||
      b.start_time - a.start_time,
  );
}

function showHeading([field, heading, style], sort) {
  const direction = { [field]: "ascending", [`-${field}`]: "descending" }[sort];
  const next = direction === "ascending" || (!direction && style) ? `-${field}` : field;
  return [html("button", { type: "button", "data-sort": next }, heading), style, { "aria-sort": direction }];
}

function showRuns(source, runs, route) {
  if (!runs.length) {
    const commands = source.id === "local" ? "gala init && gala run" : "gala submit galarun.yaml";
    return empty("No runs yet", "A run appears here as soon as it starts: ", html("code", null, commands));
  }
  const words = route.filter.toLowerCase().split(/\s+/);
  const describe = (run) => [run.name, run.experiment, run.state, run.verdict?.label, run.algorithm, run.environment].join(" ");
  const shown = runs.filter((run) => words.every((word) => describe(run).toLowerCase().includes(word)));
  if (!shown.length) return empty("No run matches", `The filter hides ${plural(runs.length, "run")}.`);
  const byName = Map.groupBy(runs, (run) => run.name);
  const hasVerdicts = runs.some((run) => run.verdict);
  const columns = COLUMNS.filter(([field]) => hasVerdicts || field !== "difference");
  const checkbox = (label, members) => {
    const keys = members.map((run) => runKey(source.id, run));
    const checked = keys.every((key) => route.runs.includes(key));
    return html("input", { type: "checkbox", "aria-label": `Select ${label}`, "data-runs": JSON.stringify(keys), checked });
  };
  const showRow = (run) => {
    const name = byName.get(run.name).length > 1 ? run.id : run.name;
    const link = html("a", { href: address({ source: source.id, run: run.id }) }, name);
    return html(
      "tr",
      null,
      html("td", { class: "pick" }, html("label", null, checkbox(name, [run]))),
      html("td", { class: "name" }, link, html("small", null, `${run.algorithm} · ${run.environment}`)),
      html("td", { class: "state" }, runChip(run)),
      hasVerdicts && html("td", { class: "wide" }, showVerdict(run.verdict)),
      labelled({ Greedy: score(run.score), Sampled: score(run.sampled_score), Training: score(run.mean_return) }),
      html(
        "td",
        { class: `progress wide ${ACTIVE.includes(run.state) ? "live" : "idle"}` },
        progress(run),
        html("small", null, `${percent(run)} · ${compact(run.steps)} of ${compact(run.total_steps)} steps`),
      ),
      numbers(whole(run.learners), whole(run.steps_per_second), run.duration, moment(run.start_time)),
    );
  };
  const groups = Map.groupBy(order(shown.map((run) => ({ ...run, difference: run.verdict?.value })), route.sort), (run) => (route.isGrouped ? run.experiment : ""));
  const bodies = [...groups].map(([experiment, members]) => {
    const title = experiment ? `experiment ${experiment}` : "single runs";
    const heading = html(
      "tr",
      null,
      html("th", { class: "pick" }, html("label", null, checkbox(title, members))),
      html("th", { colspan: columns.length, scope: "rowgroup" }, sentence(title), " ", html("small", null, plural(members.length, "run"))),
    );
    return html("tbody", null, (experiment || groups.size > 1) && heading, members.map(showRow));
  });
  const all = [html("label", null, checkbox("all", shown)), "pick"];
  return html("div", { class: "scroll stacked" }, table([all, ...columns.map((it) => showHeading(it, route.sort))], bodies));
}

/** `readings` has the list of each source, by its id. `note` is the reason why no source is a cluster. */
export function showList(sources, readings, note, route) {
  const section = (title, place, ...content) => card(null, title, html("small", null, place), content);
  const count = route.runs.length;
  return html(
    "div",
    { id: "list", class: "page" },
    html(
      "header",
      { class: "tools" },
      html("h1", null, "Runs"),
      html("input", { id: "filter", type: "search", placeholder: "Filter", "aria-label": "Filter" }),
      html("label", null, html("input", { id: "group", type: "checkbox", checked: route.isGrouped }), " By experiment"),
      html("button", { id: "compare", type: "button", disabled: !count }, count ? `Compare ${plural(count, "run")}` : "Select runs to compare"),
    ),
    sources.map((source) => {
      const reading = readings[source.id] ?? {};
      const content = reading.value ? showRuns(source, reading.value, route) : !reading.error && empty("Loading…");
      return section(source.title, source.place, html("div", null, showError(reading)), content);
    }),
    note && section("Cluster", "", empty("Not connected", `${sentence(note)}.`)),
  );
}
