// Follows the address, polls the server, and handles the user's input.
import { Curve } from "./curve.js";
import { banner, html, render } from "./dom.js";
import { showRun } from "./run.js";
import { showList } from "./runs.js";

const POLL_MILLISECONDS = 1000;
const main = document.getElementById("main");
const curve = new Curve();
/** The latest answer and the pending request, by URL. */
const answers = new Map();
const pending = new Set();
let isOffline = false;

function readRoute() {
  const { source, run, rank, axis } = Object.fromEntries(new URLSearchParams(location.hash.slice(1)));
  return {
    source,
    run,
    rank: /^\d{1,4}$/.test(rank) ? Number(rank) : null,
    axis: axis === "time" ? axis : "steps",
  };
}

/** Changes the address without a new entry in the browser's history. */
function changeRoute(name, value) {
  const fields = new URLSearchParams(location.hash.slice(1));
  fields.set(name, value);
  history.replaceState(null, "", `#${fields}`);
  refresh();
}

/** Returns the URLs that the present view needs, by name. */
function listUrls({ source, run, rank }) {
  const url = (name, query) => `/api/${name}?${new URLSearchParams(query)}`;
  const sources = answers.get("/api/sources")?.value?.sources ?? [];
  const urls = run
    ? {
        run: url("run", { source, run }),
        history: url("history", { source, run }),
        log: url("log", { source, run, rank: rank ?? 0 }),
      }
    : Object.fromEntries(sources.map(({ id }) => [id, url("runs", { source: id })]));
  return { ...urls, sources: "/api/sources" };
}

async function load(url) {
  const [before, wasOffline] = [answers.get(url), isOffline];
  pending.add(url);
  try {
    const response = await fetch(url);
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
    banner("bad", "The dashboard has stopped.", "This is the last known state. Start gala dashboard again.");
  render(
    main,
    html("div", { class: "banners" }, offline),
    route.run ? showRun(readings, route) : showList(sources, readings, note),
  );
  const place = sources.find(({ id }) => id === route.source)?.title;
  render(
    document.getElementById("path"),
    route.run && [
      html("a", { href: "#" }, "Runs"),
      html("span", null, place),
      html("span", null, row?.name ?? route.run),
    ],
  );
  document.title = row ? `${row.name}: ${row.state} · GALA` : "Runs · GALA";
  const newLog = main.querySelector("#log pre");
  if (newLog && (isAtEnd || newLog !== log)) newLog.scrollTop = newLog.scrollHeight;
  const plot = document.getElementById("plot");
  if (plot) curve.update(plot, readings.history.value, route.axis);
}

main.addEventListener("click", ({ target }) => {
  const { rank, axis } = target.closest("[data-rank], [data-axis]")?.dataset ?? {};
  if (rank) changeRoute("rank", rank);
  if (axis) changeRoute("axis", axis);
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
applyTheme();
refresh();
