// Fills page.html, and keeps it up to date. A run's text only ever becomes text nodes.
"use strict";

const UPDATE_MS = 2000;
const TIMEOUT_MS = 120000;
const TILE_PIXELS = 150;
const NO_REPLY =
  "No reply: this is the last known state. A run's own page ends with the run; `zoray monitor` also shows finished runs.";

const USE_TINTS = { passes: "green", starting: "amber", waiting: "dim", evaluating: "blue", repeated: "red" };

const byId = (id) => document.getElementById(id);
const figure = (value) => {
  if (!known(value)) return "";
  const isTooLongForATile = value !== 0 && Math.abs(value) < 0.001;
  return isTooLongForATile ? value.toExponential(2) : value.toLocaleString("en-US", { maximumSignificantDigits: 4 });
};
const percent = (share) => `${(100 * share).toFixed(1)}%`;
const picked = new Set(); // the runs to compare
let shown = JSON.parse(byId("data").textContent);

function element(tag, ...children) {
  const node = document.createElement(tag);
  node.append(...children);
  return node;
}

const link = (text, href) => Object.assign(element("a", text), { href });
const badge = (state) => Object.assign(element("span", state), { className: `state ${state}` });
const bar = (value) => Object.assign(element("progress"), { value });
const swatch = (sign, tint) => Object.assign(element("span", `${sign} `), { style: `color: ${tint}` });
const key = (sign, tint, text) => element("small", swatch(sign, tint), text);
const addressOf = (names) => `?${new URLSearchParams(names.map((name) => ["run", name]))}`;

function table(headings, rows) {
  const line = (tag, cells) => element("tr", ...cells.map((cell) => element(tag, cell ?? "")));
  return rows.length ? [element("table", line("th", headings), ...rows.map((cells) => line("td", cells)))] : [];
}

/** Fill a part of the page, or hide it if it has no content. One that has not changed keeps its selection. */
function fill(id, content, title) {
  const part = byId(id);
  const fresh = element("div", ...(title ? [element("h2", title)] : []), ...content);
  if (fresh.innerHTML !== part.innerHTML) part.replaceChildren(...fresh.childNodes);
  part.hidden = !content.length;
}

function tiles(run) {
  const all = [];
  const add = (label, value, note = "") =>
    all.push(element("section", element("small", label), element("b", value), element("small", note)));
  const addChange = (label, values, format) => {
    const first = values.length > 1 && known(values[0]) ? `; ${format(values[0])} at step ${step[0]}` : "";
    const note = `at step ${step.at(-1)}${first}`;
    if (known(values.at(-1))) add(label, format(values.at(-1)), note);
  };
  const { step = [], loss = [], accuracy = [], score = [] } = run.evaluations;
  add("Step", run.position, bar(run.share));
  if (run.live && known(run.remaining)) add("Time left", clock(run.remaining), "without evaluations");
  if (!run.live && run.seconds) add("Running time", clock(run.seconds));
  if (known(run.value)) add(`Training ${run.metric}`, figure(run.value), "in the last step");
  if (known(run.epsilon)) add("Epsilon spent", figure(run.epsilon));
  for (const [name, values] of scoresOf(run.evaluations)) addChange(`Eval answers: ${name}`, values, figure);
  addChange(`Eval ${run.metric}`, loss, figure);
  if (accuracy.some(Boolean)) addChange("Eval accuracy", accuracy, percent);
  addChange("Eval macro F1", run.evaluations.macro_f1 ?? [], figure);
  if (score.some(Boolean)) addChange("Eval score", score, figure);
  if (run.live && run.wanted) {
    add("Replicas working", `${run.working} of ${run.wanted}`, run.starting ? `${run.starting} starting` : "");
  }
  if (run.live && run.stuck?.length) add("Replicas stuck", run.stuck.length, run.stuck.slice(0, 3).join("; "));
  if (run.live && run.silent?.length) add("Replicas silent", run.silent.length, run.silent.slice(0, 3).join("; "));
  if (run.live && run.left_out?.length) {
    add("Left out", run.left_out.length, [...run.left_out.slice(0, 3), run.cordon].filter(Boolean).join("; "));
  }
  if (run.steps_redone) add("Steps done again", run.steps_redone, "after wrong results");
  const idle = run.live ? (run.adding_nothing ?? []) : [];
  if (idle.length) add("Replicas that add nothing", idle.length, idle.slice(0, 3).join("; "));
  if (run.speed) add("Examples per second", figure(run.speed), `${run.batch} in a step`);
  if (run.forwards) add("Forwards in a step", run.forwards.toLocaleString("en-US"), "each of one example");
  if (known(run.goodput)) add("Goodput", percent(run.goodput), "after the first start");
  if (known(run.transfer_share)) add("Waiting for transfers", percent(run.transfer_share), "of recent passes");
  return all;
}

/** Give all rows of a grid of tiles about equally many, so that none takes a row alone. */
function balance(grid) {
  const count = grid.children.length;
  const rows = Math.ceil(count / Math.max(1, Math.floor(grid.clientWidth / TILE_PIXELS)));
  grid.style.setProperty("--columns", Math.ceil(count / rows) || 1);
}

/** Return the heading and the bar of a run's machine-seconds by use. */
function machineTime(seconds = {}) {
  const uses = Object.entries(seconds).map(([use, part]) => ({ use, part, tint: color(USE_TINTS[use]) }));
  const total = uses.reduce((sum, { part }) => sum + part, 0);
  if (!total) return [];
  const hours = (part) => (part / 3600).toLocaleString("en-US", { maximumSignificantDigits: 3 });
  const legend = ({ use, part, tint }) => key("■", tint, `${use} ${hours(part)} h (${percent(part / total)})`);
  const piece = ({ part, tint }) =>
    Object.assign(element("span"), { style: `width: ${percent(part / total)}; background: ${tint}` });
  return [element("h2", `${hours(total)} machine-hours`, ...uses.map(legend)), element("div", ...uses.map(piece))];
}

/** Return a table of runs. `label` makes the first cell of each. */
function runTable(runs, label) {
  const last = (run) => (known(run.value) ? `${run.metric} ${figure(run.value)}` : "");
  const note = (run) => (run.text === run.state ? "" : run.text);
  const cells = (run) => [
    run.date, run.model, badge(run.state), run.position, bar(run.share), last(run), run.held_out, note(run),
  ];
  const rows = runs.map((run, index) => [element("span", ...label(run.name, index)), ...cells(run)]);
  return table(["run", "date", "model", "state", "step", "progress", "last step", "held-out", ""], rows);
}

function listing(runs) {
  if (!runs.length) return ["There are no runs yet. Start one with `zoray train` or `zoray submit`."];
  const label = (name) => {
    const box = Object.assign(element("input"), { type: "checkbox", checked: picked.has(name), ariaLabel: name });
    box.onchange = () => (box.checked ? picked.add(name) : picked.delete(name));
    return [box, " ", link(name, addressOf([name]))];
  };
  const compare = element("button", "Compare the selected runs");
  compare.onclick = () => location.assign(addressOf([...picked]));
  return [...runTable(runs, label), compare];
}

function plot(node, { data, layout }) {
  Plotly.react(node, data, { ...layout, width: node.clientWidth }, { displayModeBar: false, showTips: false });
}

function drawCurves(runs) {
  const figures = curveFigures(runs);
  const curves = byId("curves");
  const titles = JSON.stringify(figures.map(({ title }) => title));
  if (curves.dataset.titles !== titles) {
    curves.dataset.titles = titles;
    for (const card of curves.children) Plotly.purge(card.lastChild);
    curves.replaceChildren(...figures.map(() => element("section", element("h2"), element("div"))));
  }
  figures.forEach((chart, index) => {
    const [heading, node] = curves.children[index].children;
    heading.replaceChildren(chart.title, ...chart.legend.map((line) => key("●", line.tint, line.name)));
    plot(node, chart);
  });
}

function drawTimeline(run) {
  byId("timeline").hidden = !run?.lanes?.length;
  if (byId("timeline").hidden) return;
  const signs = [["■", "amber", "starting"], ["■", "green", "working"], ["●", "dim", "left"], ["✖", "red", "lost"]];
  const dropped = run.all_lanes - run.lanes.length;
  const note = element("small", dropped ? `${dropped} earlier replicas are not shown` : "");
  fill("legend", ["Replicas", ...signs.map(([sign, tint, text]) => key(sign, color(tint), text)), note]);
  plot(byId("lanes"), timelineFigure(run, byId("lanes").clientWidth));
}

function completion({ rank, reward, text }) {
  return element("p", element("small", known(reward) ? `${rank}, reward ${figure(reward)}` : rank), text);
}

function draw() {
  if (!shown) return;
  const { runs = [], links = {}, differences = [] } = shown;
  const run = runs.length === 1 ? runs[0] : null;
  const names = runs.map(({ name }) => name);
  const title = names.join(", ") || "Runs";
  document.title = `${title} · Zoray`;
  const state = run ? [badge(run.state), element("span", run.text === run.state ? "" : run.text)] : [];
  const note = element("small", runs.some((each) => each.private) ? "A private run shows only its status." : "");
  const nav = element("nav", ...Object.entries(links).map(([text, href]) => link(text, href)));
  const about = element("small", [run?.model, run?.date].filter(Boolean).join(" · "));
  fill("head", [element("h1", title), ...state, about, note, nav]);
  fill("tiles", run ? tiles(run) : []);
  balance(byId("tiles"));
  const colored = (name, index) => [swatch("●", runColor(index)), name];
  fill("runs", shown.listing ? listing(shown.listing) : runTable(run ? [] : runs, colored));
  fill("differences", table(["key", ...names], differences), "Keys that differ");
  fill("classes", classCards(run?.classes));
  fill("replicas", table(["replica", "state", "host", "shards", "share of passes"], run?.replicas ?? []), "Replicas");
  fill("warnings", (run?.warnings ?? []).map((text) => element("p", text)).reverse(), "Latest warnings");
  fill("completions", (run?.completions ?? []).map(completion), "Latest completions");
  fill("machines", machineTime(run?.machine_seconds));
  fill("config", table(["key", "value"], run?.config ?? []), "Configuration");
  fill("commands", (run?.commands ?? []).map((text) => element("code", text)), "Commands");
  drawCurves(runs);
  drawTimeline(run);
}

async function keepUpToDate() {
  // The server reads the run while Plotly loads.
  const loaded = new Promise((resolve) => addEventListener("DOMContentLoaded", resolve));
  let latest = "";
  for (; ; await new Promise((resolve) => setTimeout(resolve, UPDATE_MS))) {
    if (document.hidden && shown) continue;
    const [ok, text] = await fetch(`page.json${location.search}`, { signal: AbortSignal.timeout(TIMEOUT_MS) })
      .then(async (reply) => [reply.ok, await reply.text()])
      .catch(() => [false, NO_REPLY]);
    await loaded;
    fill("trouble", ok ? [] : [text]);
    if (ok && text !== latest) {
      latest = text;
      shown = JSON.parse(text);
      draw();
    }
  }
}

addEventListener("resize", draw);
matchMedia("(prefers-color-scheme: dark)").addEventListener("change", draw);
if (shown) draw();
else keepUpToDate();
