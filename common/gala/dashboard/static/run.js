// The page of one run.
import { showPlot } from "./curve.js";
import {
  banner,
  card,
  chip,
  compact,
  duration,
  empty,
  html,
  labelled,
  moment,
  numbers,
  percent,
  plural,
  progress,
  runChip,
  runTone,
  score,
  sentence,
  showVerdict,
  svg,
  table,
  traffic,
  whole,
} from "./dom.js";
import { describe, drawRing } from "./ring.js";
import { showError } from "./runs.js";

const LEARNER_COLUMNS = [["Learner"], ["Condition"], ...["Steps", "Steps/s", "Sent", "Own return"].map((it) => [it, "number"])];
const EDGE_NAMES = { used: "edge in use", bypass: "bypass", planned: "planned edge" };

function showFigures(run, history) {
  const tile = (label, value, unit, ...more) =>
    html(
      "div",
      null,
      html("dt", null, label),
      html("dd", null, html("b", null, value), " ", html("small", null, unit), more),
    );
  const sent = run.sent_bytes_per_second ? `, ${traffic(run.sent_bytes_per_second)} sent` : "";
  const discarded = run.discarded_steps ? `, ${compact(run.discarded_steps)} more discarded` : "";
  const left = run.steps_per_second > 0 && (run.total_steps - run.steps) / run.steps_per_second;
  return html(
    "dl",
    { class: "tiles" },
    tile("Progress", percent(run), `${compact(run.steps)} of ${compact(run.total_steps)} steps${discarded}`, progress(run)),
    tile("Training return", score(run.mean_return), "of recent episodes"),
    run.score == null
      ? tile("Speed", whole(run.steps_per_second), `steps/s${sent}`)
      : tile("Final score", score(run.score), run.sampled_score == null ? "" : `greedy, ${score(run.sampled_score)} sampled`),
    history?.simulator_restarts > 0 &&
      tile("Episodes cut off", `${(100 * history.cut_share).toFixed(1)}%`, plural(history.simulator_restarts, "restart")),
    tile(
      "Time",
      run.duration,
      left > 0 ? `${duration(left < 120 ? left : Math.round(left / 60) * 60)} left` : "",
    ),
  );
}

/** Returns the card that says how the final model did against the controller and the limits. */
function showJudgement(verdict) {
  const hasController = verdict.limits.some((limit) => limit.controller);
  const showLimit = ({ bounds, model, controller, is_broken }) =>
    html(
      "tr",
      null,
      html("td", { class: is_broken ? "wide broken" : "wide" }, is_broken && "✕ ", bounds),
      labelled({ Model: model, ...(hasController && { Controller: controller }) }, "wide"),
    );
  const columns = [["Limit"], ["Model"], ["Controller"]].slice(0, 2 + hasController);
  return html(
    "section",
    { id: "verdict", class: `card ${verdict.look}`, "aria-label": "Verdict" },
    html("h2", null, verdict.title),
    showVerdict(verdict),
    verdict.reason && html("p", null, `${sentence(verdict.reason)}.`),
    verdict.fallback && html("p", { class: "fallback" }, verdict.fallback),
    verdict.price.map((line) => html("p", null, line)),
    verdict.limits.length > 0 && html("div", { class: "stacked" }, table(columns, html("tbody", null, verdict.limits.map(showLimit)))),
  );
}

function showRing(ring, selected) {
  if (!ring) return card("ring", "Ring", null, empty("No learners yet", "They appear when the run has started."));
  const counts = [...Map.groupBy(ring.learners, (learner) => learner.condition)].sort(
    (a, b) => b[1].length - a[1].length,
  );
  const kinds = new Set(ring.edges.map((edge) => edge[2]));
  return card(
    "ring",
    `${ring.shape} of ${ring.learners.length}`,
    html(
      "p",
      { class: "counts", role: "status" },
      counts.map(([condition, learners]) => chip(condition, `${learners.length} ${condition}`)),
    ),
    drawRing(ring, selected),
    html(
      "p",
      { class: "legend" },
      Object.entries(EDGE_NAMES).map(([kind, name]) => kinds.has(kind) && html("span", { class: kind }, name)),
      ring.learners.some(({ node }) => node) && html("span", { class: "band" }, "node"),
      ring.omitted_edges > 0 && `${plural(ring.omitted_edges, "longer edge")} not drawn`,
    ),
  );
}

function showTime(history) {
  const shares = Object.entries(history?.time_shares ?? {});
  const row = ([name, share], index) =>
    html(
      "tr",
      null,
      html("td", null, sentence(name)),
      html("td", { class: `bar series-${index}` }, svg("svg", null, svg("rect", { width: `${100 * share}%`, height: 10, rx: 3 }))),
      numbers(`${Math.round(100 * share)}%`),
    );
  return card(
    "time",
    "Where the time goes",
    html("small", null, "mean of the learners over the run"),
    shares.length
      ? [html("table", null, html("tbody", null, shares.map(row))), html("p", null, `Bottleneck: ${history.bottleneck}.`)]
      : empty(history ? "Not measured yet" : "Loading…"),
  );
}

function showSettings(settings) {
  const rows = Object.entries(settings).map((cells) => html("tr", null, cells.map((cell) => html("td", null, cell))));
  const content = html("div", { class: "scroll", tabindex: 0 }, html("table", null, html("tbody", null, rows)));
  return card("settings", "Settings", null, rows.length ? content : empty("Not written yet"));
}

function showEvents(notices, events) {
  const line = (level, when, words) =>
    html("li", { class: level }, html("time", null, when), html("span", null, words));
  const lines = [
    ...notices.map((notice) => line("warning", "Notice", sentence(notice))),
    ...(events ?? []).map(([time, level, words]) => line(level, moment(time), words)),
  ];
  return card(
    "events",
    "Events",
    null,
    lines.length
      ? html("ol", { class: "scroll", tabindex: 0, "aria-label": "Events, newest first" }, lines)
      : empty(events ? "No events yet" : "Loading…"),
  );
}

function showLearners(ring, selected) {
  const row = (learner) =>
    html(
      "tr",
      { "data-rank": learner.rank, "aria-current": learner.rank === selected && "true" },
      html(
        "td",
        null,
        html(
          "button",
          {
            type: "button",
            tabindex: learner.rank === (selected ?? 0) ? 0 : -1,
            "aria-label": `Learner ${learner.rank}`,
          },
          learner.rank,
        ),
      ),
      html(
        "td",
        null,
        chip(learner.condition, describe(learner)),
        learner.detail && html("small", null, learner.detail),
      ),
      labelled({ Steps: whole(learner.steps), "Steps/s": whole(learner.steps_per_second) }),
      labelled({ Sent: traffic(learner.sent_bytes_per_second), Return: score(learner.mean_return) }),
    );
  const byNode = Map.groupBy(ring?.learners ?? [], (learner) => learner.node);
  const hasNodes = [...byNode.keys()].some(Boolean);
  const groups = [...byNode]
    .sort(([a], [b]) => a.localeCompare(b, "en", { numeric: true }))
    .map(([node, learners]) =>
      html(
        "tbody",
        null,
        hasNodes &&
          html("tr", null, html("th", { colspan: LEARNER_COLUMNS.length, scope: "rowgroup" }, node || "On no node")),
        learners.map(row),
      ),
    );
  const nodes = hasNodes && html("small", null, `on ${plural([...byNode.keys()].filter(Boolean).length, "node")}`);
  return card("learners", "Learners", nodes, html("div", { class: "scroll stacked" }, table(LEARNER_COLUMNS, groups)));
}

function showLog(reading, rank, isAlone) {
  const lines = reading.value ?? [];
  const missing = reading.error
    ? empty("No log", `${sentence(reading.error.message)}.`)
    : empty(reading.value ? "The log is empty" : "Loading…");
  return card(
    "log",
    `Log of learner ${rank}`,
    html(
      "small",
      null,
      reading.error && lines.length
        ? `out of date: ${reading.error.message}`
        : !isAlone && "select a learner in the ring or the table",
    ),
    lines.length ? html("pre", { id: `log-${rank}`, class: "scroll", tabindex: 0 }, lines.join("\n")) : missing,
  );
}

function showResults(history, route) {
  const url = (name, more) =>
    `/result?${new URLSearchParams({ source: route.source, run: route.run, name, version: history.results[name], ...more })}`;
  const report = url("report.html", { theme: route.theme });
  const hasReport = "report.html" in history.results;
  const videos = Object.keys(history.results)
    .filter((name) => name !== "report.html")
    .map((name) => {
      const player = name.endsWith(".mp4")
        ? html("video", { src: url(name), controls: true, loop: true, "aria-label": name })
        : html("img", { src: url(name), alt: `The policy playing, from ${name}` });
      const written = route.source === "local" && `, written ${moment(parseInt(history.results[name]) / 1e9)}`;
      return html("figure", null, player, html("figcaption", null, name, written));
    });
  const missing =
    history.video_command && empty("No video yet", "It appears here after ", html("code", null, history.video_command));
  return [
    (videos.length > 0 || missing) &&
      card("video", "Video", null, videos.length ? html("div", { class: "videos" }, videos) : missing),
    hasReport &&
      card(
        "report",
        history.is_report_old ? "Earlier report" : "Report",
        html("a", { href: report, target: "_blank" }, "Open in a new tab"),
        history.is_report_old
          ? banner("warning", "Out of date.", "The run has changed since this report was written. Its end, or gala report, writes a new one.")
          : html("iframe", { src: report, sandbox: "", title: "The run's report", loading: "lazy" }),
      ),
  ];
}

/** `readings` has `run`, `history` and `log`. `route` has `source`, `run`, `metric`, `axis`, `theme` and the selected `rank` or null. */
export function showRun(readings, route) {
  const { run: reading = {}, history: past = {}, log = {} } = readings;
  if (!reading.value)
    return html("div", { class: "page" }, html("h1", null, route.run), showError(reading) ?? empty("Loading…"));
  const { row, ring, message, warnings, notices, settings } = reading.value;
  const history = past.value;
  const isAlone = row.learners === 1;
  const problem = history?.problem || (!reading.error && past.error?.message);
  return html(
    "div",
    { id: "run", class: `page ${runTone(row)} ${row.verdict ? `judged-${row.verdict.look}` : ""}${reading.error ? " stale" : ""}` },
    html(
      "header",
      { class: "title" },
      html(
        "div",
        null,
        html("h1", null, row.name),
        runChip(row),
        html("p", null, `${row.algorithm} · ${row.environment}`),
      ),
      showFigures(row, history),
      row.verdict && showJudgement(row.verdict),
    ),
    html(
      "div",
      { class: "banners" },
      showError(reading),
      message && row.state !== "Running" && banner(`message ${runTone(row)}`, `${row.state}.`, sentence(message)),
      warnings
        .filter((warning) => row.state === "Running" || !message?.includes(warning))
        .map((warning) => banner("warning", "Warning.", sentence(warning))),
      problem && banner("warning", "Curves or results are missing.", sentence(problem)),
    ),
    html(
      "div",
      { class: isAlone ? "panels alone" : "panels" },
      !isAlone && showRing(ring, route.rank),
      showPlot(history?.metrics, history?.curve.length || history?.evaluations.length, route, isAlone ? "one learner" : "learners' mean, range"),
      showEvents(notices, history?.events),
      showLearners(ring, route.rank),
      showLog(log, route.rank ?? 0, isAlone),
      showTime(history),
      showSettings(settings),
    ),
    html("div", { class: "results" }, history && showResults(history, route)),
  );
}
