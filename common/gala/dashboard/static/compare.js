// Several runs in one plot, averaged over their seeds, below the ranking of the settings in which they differ.
import { COLOURS, showPlot } from "./curve.js";
import { address, banner, card, html, labelled, plural, score, sentence, showVerdict, table } from "./dom.js";
import { showError } from "./runs.js";

function showSettings(settings) {
  const paths = Object.keys(settings[0].fields);
  const all = settings.flatMap(({ runs }) => runs);
  const showMember = (run) => {
    const name = all.some((other) => other !== run && other.name === run.name) ? run.id : run.name;
    const state = run.state === "Succeeded" ? "" : ` (${run.state})`;
    const link = html("a", { href: address({ source: run.source, run: run.id }) }, name + state);
    return html("div", { class: run.verdict && "judged" }, link, showVerdict(run.verdict));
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
      html("td", { class: "rank" }, setting.rank, html("i", { class: `swatch series-${index % COLOURS}` })),
      html("td", { class: "members" }, setting.runs.map(showMember)),
      labelled({ Greedy: score(setting.score), Sampled: score(setting.sampled_score), Seeds: setting.runs.length }),
      isRanked && labelled({ "Against the best": sentence(setting.standing) }, "wide"),
      labelled(Object.fromEntries(paths.map((path) => [path, setting.fields[path] || "–"])), "field wide"),
    ),
  );
  const columns = [
    [isRanked && "Rank"],
    [all.some((run) => run.verdict) ? "Runs and verdicts" : "Runs"],
    ...["Greedy score", "Sampled score", "Seeds"].map((heading) => [heading, "number"]),
    ...(isRanked ? [["Against the best"]] : []),
    ...paths.map((path) => [path.split(/(?<=\.)/).map((part) => [part, html("wbr")]), "field"]),
  ];
  const alike = settings.length > 1 ? "runs with the same seed are not averaged" : all.length > 1 && "only the seeds differ";
  const hint = paths.length ? "the final models' mean scores, and the fields that differ" : alike;
  const content = html("div", { class: "scroll stacked" }, table(columns, html("tbody", null, rows)));
  return card("differences", isRanked ? "Ranking" : "Settings", html("small", null, hint), content);
}

/** `reading` is the comparison of `route.runs`. */
export function showComparison(reading = {}, route) {
  const { settings, metrics, missing = [] } = reading.value ?? {};
  const count = settings?.flatMap(({ runs }) => runs).length ?? route.runs.length;
  const absent = `${missing.join(", ")}. Give gala dashboard the folder or the cluster that has ${missing[1] ? "them" : "it"}.`;
  const hasPoints = settings?.some(({ curve }) => curve.length);
  return html(
    "div",
    { id: "comparison", class: "page" },
    html("h1", null, `Comparison of ${plural(count, "run")}`),
    html("div", { class: "banners" }, showError(reading), missing.length > 0 && banner("warning", "Not found:", absent)),
    settings?.length > 0 && showSettings(settings),
    count > 0 && showPlot(metrics, hasPoints, route, "mean and range of the seeds, as far as all have come"),
  );
}
