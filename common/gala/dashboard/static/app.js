// Follows the address, polls the server, and handles the user's input.
import { showComparison } from "./compare.js";
import { Curve, RETURN } from "./curve.js";
import { address, banner, html, render, runKey } from "./dom.js";
import { showRun } from "./run.js";
import { showList } from "./runs.js";

const POLL_MILLISECONDS = 1000;
const main = document.getElementById("main");
const curve = new Curve();
/** The latest answer and the pending request, by URL. */
const answers = new Map();
const pending = new Set();
let isOffline = false;

const readFields = () => new URLSearchParams(location.hash.slice(1));

function readRoute() {
  const { source, run, view, rank, axis, metric = RETURN, sort = "", filter = "", group } = Object.fromEntries(readFields());
  const runs = readFields().getAll("runs");
  return {
    ...{ source, run, runs, metric, sort, filter },
    isComparison: view === "compare" && runs.length > 0,
    theme: document.documentElement.style.colorScheme,
    isGrouped: group !== "no",
    rank: /^\d{1,4}$/.test(rank) ? Number(rank) : null,
    axis: axis === "time" ? axis : "steps",
  };
}

/** Changes the address without a new entry in the browser's history. */
function changeRoute(name, ...values) {
  history.replaceState(null, "", address({ [name]: values }));
  refresh();
}

/** Returns the URLs that the present view needs, by name. */
function listUrls({ source, run, runs, isComparison, rank, metric, axis }) {
  const url = (name, query) => `/api/${name}?${new URLSearchParams(query)}`;
  const sources = answers.get("/api/sources")?.value?.sources ?? [];
  const compared = [...runs.toSorted().map((key) => ["runs", key]), ...Object.entries({ metric, axis })];
  const urls = run
    ? {
        run: url("run", { source, run }),
        history: url("history", { source, run, metric, axis }),
        log: url("log", { source, run, rank: rank ?? 0 }),
      }
    : isComparison
      ? { comparison: url("compare", compared) }
      : Object.fromEntries(sources.map(({ id }) => [id, url("runs", { source: id })]));
  return { ...urls, sources: "/api/sources" };
}

async function load(url) {
  const [before, wasOffline] = [answers.get(url), isOffline];
  pending.add(url);
  try {
    const response = await fetch(url);
    if (response.status === 401) throw new Error("another dashboard has this port now");
    const body = await response.text();
    if (body !== before?.body) {
      answers.set(url, { body, ...(response.ok ? JSON.parse(body) : { error: { message: body.trim() } }) });
    }
    isOffline = false;
  } catch {
    isOffline = true;
  }
  pending.delete(url);
  if (url === "/api/sources" && answers.get(url) !== before) refresh();
  else if (answers.get(url) !== before || isOffline !== wasOffline) scheduleDraw();
}

function poll() {
  const urls = Object.values(listUrls(readRoute()));
  for (const url of answers.keys()) if (!urls.includes(url)) answers.delete(url);
  for (const url of urls) if (!pending.has(url)) load(url);
}

function refresh() {
  poll();
  scheduleDraw();
}

let frame = 0;
function scheduleDraw() {
  cancelAnimationFrame(frame);
  frame = requestAnimationFrame(draw);
}

function draw() {
  const route = readRoute();
  const readings = Object.fromEntries(Object.entries(listUrls(route)).map(([name, url]) => [name, answers.get(url)]));
  const { sources = [], note = "" } = readings.sources?.value ?? {};
  const row = readings.run?.value?.row;
  const log = main.querySelector("#log pre");
  const isAtEnd = !log || log.scrollTop + log.clientHeight >= log.scrollHeight - 8;
  const offline =
    isOffline &&
    banner("bad", "The dashboard has stopped.", "This is the last known state. Start gala dashboard again, and open its new address.");
  render(
    main,
    html("div", { class: "banners" }, offline),
    route.run
      ? showRun(readings, route)
      : route.isComparison
        ? showComparison(readings.comparison, route)
        : showList(sources, readings, note, route),
  );
  // Once the user has touched a control, its attributes no longer set its state.
  for (const box of main.querySelectorAll("[type=checkbox]")) box.checked = box.hasAttribute("checked");
  for (const field of main.querySelectorAll("#filter, #metric")) {
    if (field.value !== route[field.id]) field.value = route[field.id];
  }
  const path = route.run
    ? [sources.find(({ id }) => id === route.source)?.title, row?.name ?? route.run]
    : route.isComparison && ["Comparison"];
  // A shared link may name its runs from another folder, or name some that are missing.
  const found = readings.comparison?.value?.settings.flatMap(({ runs }) => runs.map((run) => runKey(run.source, run)));
  const list = address({ source: [], run: [], view: [], rank: [], metric: [], runs: found ?? route.runs });
  render(
    document.getElementById("path"),
    path && [html("a", { href: list }, "Runs"), path.map((it) => html("span", null, it))],
  );
  document.title = `${row ? `${row.name}: ${row.verdict?.label ?? row.state}` : route.isComparison ? "Comparison" : "Runs"} · GALA`;
  const newLog = main.querySelector("#log pre");
  if (newLog && (isAtEnd || newLog !== log)) newLog.scrollTop = newLog.scrollHeight;
  const plot = document.getElementById("plot");
  if (!plot) return;
  const { curve: points, evaluations, losses } = readings.history?.value ?? {};
  const lines = readings.comparison?.value.settings ?? [{ label: "Training", curve: points }];
  curve.update(plot, { lines, evaluations, losses }, route.axis);
}

main.addEventListener("click", ({ target }) => {
  const { rank, axis, sort } = target.closest("[data-rank], [data-axis], [data-sort]")?.dataset ?? {};
  for (const [name, value] of Object.entries({ rank, axis, sort })) if (value) changeRoute(name, value);
  if (target.id === "compare") location.hash = address({ view: "compare" });
});

main.addEventListener("input", ({ target }) => {
  if (target.dataset.runs) {
    const keys = JSON.parse(target.dataset.runs);
    const others = readRoute().runs.filter((key) => !keys.includes(key));
    changeRoute("runs", ...others, ...(target.checked ? keys : []));
  } else if (target.id === "group") changeRoute("group", target.checked ? "yes" : "no");
  else changeRoute(target.id, target.value);
});

// The ring and the table are each one stop of the Tab key, and the arrow keys move among their learners.
main.addEventListener("keydown", (event) => {
  const current = event.target.closest("[data-rank]");
  if (!current || event.altKey || event.ctrlKey || event.metaKey) return;
  const all = [...current.closest("section").querySelectorAll("[data-rank]")];
  const index = all.indexOf(current);
  const moves = {
    ArrowRight: 1,
    ArrowDown: 1,
    ArrowLeft: -1,
    ArrowUp: -1,
    Home: -index,
    End: -index - 1,
    Enter: 0,
    " ": 0,
  };
  if (!(event.key in moves)) return;
  event.preventDefault();
  const next = all.at((index + moves[event.key]) % all.length);
  (next.querySelector("button") ?? next).focus();
  changeRoute("rank", next.dataset.rank);
});

const prefersDark = matchMedia("(prefers-color-scheme: dark)");
function applyTheme() {
  const isDark = (localStorage.theme ?? (prefersDark.matches ? "dark" : "light")) === "dark";
  document.documentElement.style.colorScheme = isDark ? "dark" : "light";
  document.getElementById("theme").textContent = isDark ? "Light theme" : "Dark theme";
  scheduleDraw();
}
document.getElementById("theme").addEventListener("click", () => {
  const wantsDark = document.documentElement.style.colorScheme !== "dark";
  if (wantsDark === prefersDark.matches) localStorage.removeItem("theme");
  else localStorage.theme = wantsDark ? "dark" : "light";
  applyTheme();
});
prefersDark.addEventListener("change", applyTheme);
addEventListener("resize", scheduleDraw);
addEventListener("hashchange", () => {
  scrollTo(0, 0);
  main.focus({ preventScroll: true });
  refresh();
});
document.addEventListener("visibilitychange", refresh);
setInterval(() => document.hidden || poll(), POLL_MILLISECONDS);
// A cookie has the token by now, and a link that the user copies must not.
history.replaceState(null, "", `/${location.hash}`);
applyTheme();
refresh();
