// Several runs in one plot, averaged over their seeds, above the ranking of the settings in which they differ.
import { COLOURS, showPlot } from "./curve.js";
import { card, empty, html, numbers, plural, score, sentence, table } from "./dom.js";
import { showError } from "./runs.js";

function showSettings(settings, route) {
  const paths = Object.keys(settings[0].fields);
  const link = (run) => {
    const source = route.runs.find((key) => key.slice(key.indexOf(":") + 1) === run.id)?.split(":")[0];
    const state = run.state === "Succeeded" ? "" : ` (${run.state})`;
    return html("a", { href: `#${new URLSearchParams({ source, run: run.id })}` }, run.name + state);
  };
  const isRanked = settings.some(({ rank }) => rank);
  const environment = (setting) => setting.runs[0].environment;
  // The index gives the colour, which must not change with the rank.
  const ranked = [...settings.entries()].sort(
    ([, one], [, other]) =>
      environment(one).localeCompare(environment(other)) || (one.rank ?? settings.length) - (other.rank ?? settings.length),
  );
  const rows = ranked.map(([index, setting]) =>
    html(
      "tr",
      { class: setting.rank === 1 && "best" },
      isRanked && numbers(setting.rank ?? "–"),
      html("td", null, html("i", { class: `swatch series-${index % COLOURS}` })),
      paths.map((path) => html("td", null, setting.fields[path] || "–")),
      numbers(setting.runs.length, score(setting.score), score(setting.sampled_score)),
      isRanked && html("td", null, sentence(setting.standing)),
      html("td", { class: "members" }, setting.runs.map(link)),
    ),
  );
  const figures = ["Seeds", "Greedy score", "Sampled score"].map((heading) => [heading, "number"]);
  const [first, last] = isRanked ? [[["Rank", "number"]], [["Against the best"]]] : [[], []];
  const columns = [...first, [""], ...paths.map((path) => [path]), ...figures, ...last, ["Runs"]];
  const hint = paths.length ? "the fields that differ, and the final models' mean scores" : "only the seeds differ";
  const content = html("div", { class: "scroll" }, table(columns, html("tbody", null, rows)));
  return card("differences", isRanked ? "Ranking" : "Settings", html("small", null, hint), content);
}

/** `reading` is the comparison of `route.runs`. */
export function showComparison(reading = {}, route) {
  const { settings, metrics } = reading.value ?? {};
  const count = settings?.flatMap(({ runs }) => runs).length ?? route.runs.length;
  const hasPoints = settings?.some(({ curve }) => curve.length);
  return html(
    "div",
    { id: "comparison", class: "page" },
    html("h1", null, `Comparison of ${plural(count, "run")}`),
    html("div", { class: "banners" }, showError(reading)),
    count
      ? showPlot(metrics, hasPoints, route, "mean and range of the seeds, as far as all have come")
      : empty("These runs are gone"),
    settings?.length > 0 && showSettings(settings, route),
  );
}
