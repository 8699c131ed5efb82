// The curves and the timeline of the runs in data.py, as figures for Plotly.
"use strict";

const PALETTE = ["blue", "amber", "green", "purple", "red", "dim"];
const NAMED_LANES = 24; // More lanes have no room for a label each.
const TICKS = {
  scientific: { tickformat: ".2~e" },
  share: { tickformat: ".1~%" },
  seconds: { ticksuffix: " s" },
  bytes: { tickformat: ".3~s", ticksuffix: "B" },
}; // by the units of metrics.toml

const SHARE_AXIS = { tickformat: ".1~%", autorangeoptions: { clipmin: -0.02, clipmax: 1.02 } };

const color = (name) => getComputedStyle(document.documentElement).getPropertyValue(`--${name}`).trim();
const runColor = (index) => color(PALETTE[index % PALETTE.length]);
const known = (value) => value !== null && value !== undefined;

/** Escape a text for Plotly, which reads tags in every label. */
const plain = (text) => text.replaceAll("&", "&amp;").replaceAll("<", "&lt;").replaceAll(">", "&gt;");

function clock(seconds) {
  const whole = Math.round(seconds);
  const twoDigits = (number) => String(Math.floor(number) % 60).padStart(2, "0");
  return `${Math.floor(whole / 3600)}:${twoDigits(whole / 60)}:${twoDigits(whole)}`;
}

/** Return the centered moving average over about a tenth of the values. */
function smooth(values) {
  const reach = Math.min(15, Math.floor(values.length / 20));
  return values.map((_, index) => {
    const near = values.slice(Math.max(0, index - reach), index + reach + 1).filter(known);
    return near.length ? near.reduce((sum, value) => sum + value) / near.length : null;
  });
}

/** Return the name and the values of each function of task.metrics. */
function scoresOf(evaluations) {
  const columns = Object.keys(evaluations).filter((name) => name.startsWith("metrics/"));
  return columns.map((name) => [name.replace("metrics/", ""), evaluations[name]]);
}

/** Return the lines of a run that have data, each with the title of its chart. */
function linesOf(run, alone) {
  const { evaluations } = run;
  // The table counts steps from 0, and the page the steps that are done: "Step 5/40" ends at 5.
  const steps = { ...run.steps, step: run.steps?.step?.map((number) => number + 1) };
  const lines = [];
  const add = (chart, table, y, options) => {
    if (table.step && y?.some(known)) lines.push({ chart, x: table.step, y, ...options });
  };
  const unlessZero = (values) => (values?.some(Boolean) ? values : null);
  const fromZero = { axis: { rangemode: "tozero" } };
  add(`Training ${run.metric}`, steps, steps.loss, { noisy: true });
  const functions = Object.keys(steps).filter((name) => name.startsWith("reward/"));
  for (const name of alone && functions.length > 1 ? functions : []) {
    add("Reward functions", steps, smooth(steps[name]), { name: name.replace("reward/", "") });
  }
  for (const [name, values] of scoresOf(evaluations)) add(`Eval answers: ${name}`, evaluations, values);
  add(`Eval ${run.metric}`, evaluations, evaluations.loss, { error: evaluations.standard_error });
  add("Eval accuracy", evaluations, unlessZero(evaluations.accuracy), { axis: SHARE_AXIS });
  add("Eval score", evaluations, unlessZero(evaluations.score));
  for (const { title, column, unit } of run.charts ?? []) {
    add(title, steps, steps[column], { axis: { ...fromZero.axis, ...TICKS[unit] } });
  }
  if (steps.examples_per_second) add("Examples per second", steps, steps.examples_per_second, fromZero);
  else add("Seconds per step", steps, steps.seconds, fromZero);
  if (!alone || !run.lanes?.length) add("Replicas", steps, steps.replicas, { ...fromZero, shape: "hv" });
  const between = unlessZero(steps.sent?.map((sent, index) => sent + steps.received[index]));
  const hasShards = alone && (steps.gathered || steps.activations);
  const axis = { tickformat: ".3~s", ticksuffix: "B", ...(hasShards && { type: "log", dtick: 2 }) };
  if (hasShards) {
    add("Bytes", steps, between, { axis, name: "between replicas" });
    add("Bytes", steps, steps.gathered, { name: "inside" });
    add("Bytes", steps, steps.activations, { name: "activations" });
  } else {
    add("Bytes between replicas", steps, between, { axis });
  }
  return lines;
}

function layout(height, xaxis, yaxis, more) {
  const axis = { type: "linear", gridcolor: color("line"), zeroline: false };
  return {
    height,
    margin: { l: 48, r: 10, t: 6, b: 38, pad: 3 },
    font: { family: getComputedStyle(document.body).fontFamily, size: 11, color: color("dim") },
    paper_bgcolor: color("card"),
    plot_bgcolor: color("card"),
    showlegend: false,
    uirevision: "keeps the zoom",
    dragmode: matchMedia("(pointer: coarse)").matches ? false : "zoom", // a finger scrolls the page
    xaxis: { ...axis, ...xaxis },
    yaxis: { ...axis, ...yaxis },
    ...more,
  };
}

/** Return one shape with a vertical line at each place. Plotly is slow with many shapes. */
function rules(places) {
  const path = places.map((x) => `M${x},0L${x},1`).join("");
  return path ? [{ type: "path", path, yref: "paper", line: { color: color("purple"), width: 1, dash: "dot" } }] : [];
}

function tracesOf({ x, y, name = "", tint, noisy, error, shape }) {
  const mode = x.length < 20 ? "lines+markers" : "lines";
  const trace = { x, y, mode, name: plain(name), line: { color: tint, width: 2, shape }, hoverinfo: "x+y+name" };
  if (error && x.length < 50) trace.error_y = { array: error, color: tint, thickness: 1, width: 0 };
  if (!noisy) return [trace];
  const raw = { ...trace, opacity: 0.3, line: { color: tint, width: 1 } };
  return [raw, { ...trace, y: smooth(y), hoverinfo: "skip" }];
}

/** Return the title, legend and figure of each chart. Several runs are laid over each other. */
function curveFigures(runs) {
  const alone = runs.length === 1;
  const charts = new Map();
  runs.forEach((run, index) => {
    for (const line of linesOf(run, alone)) {
      const others = charts.get(line.chart) ?? [];
      const look = alone ? { tint: runColor(others.length) } : { tint: runColor(index), name: run.name };
      charts.set(line.chart, [...others, { ...line, ...look }]);
    }
  });
  const last = Math.max(1, ...[...charts.values()].flat().map(({ x }) => x.at(-1)));
  const marks = alone ? (runs[0].marks ?? []).slice(-20) : [];
  return [...charts].map(([title, lines]) => {
    const isThinned = alone && runs[0].stride > 1 && lines[0].x !== runs[0].evaluations.step;
    const xaxis = { title: { text: isThinned ? `step (1 in ${runs[0].stride} is drawn)` : "step", font: { size: 11 } } };
    xaxis.range = [-0.02 * last, 1.02 * last]; // the same in all charts, also beside a single evaluation
    if (last < 6) xaxis.dtick = 1;
    const more = { hovermode: "x", shapes: rules(marks.map((mark) => mark.step)) };
    return {
      title,
      legend: lines.filter((line) => alone && line.name),
      data: lines.flatMap(tracesOf),
      layout: layout(alone ? 200 : 260, xaxis, lines[0].axis, more),
    };
  });
}

/** Return the figure with a lane for each replica, for a chart of this width in pixels. */
function timelineFigure({ lanes, marks, seconds }, width) {
  const [unit, suffix] = seconds > 3 * 3600 ? [3600, " h"] : seconds > 300 ? [60, " min"] : [1, " s"];
  const rows = lanes.map((lane, y) => ({ ...lane, y, ended: lane.ended ?? seconds }));
  const shards = (lane) => (lane.shards > 1 ? ` · ${lane.shards} shards` : "");
  const describe = (lane) => `${lane.name}${shards(lane)} · ${lane.hosts.join(", ")}`;
  const hover = (...texts) => texts.flatMap((text) => text.match(/.{1,60}(\s|$)|.{60}/g) ?? []).map(plain).join("<br>");
  const isCrowded = rows.length > NAMED_LANES;
  const bars = (name, tint, chosen, from, to) => ({
    name,
    type: "bar",
    orientation: "h",
    width: isCrowded ? 1 : 0.6,
    marker: { color: color(tint) },
    y: chosen.map((lane) => lane.y),
    base: chosen.map((lane) => from(lane) / unit),
    x: chosen.map((lane) => (to(lane) - from(lane)) / unit),
    hovertext: chosen.map((lane) => hover(describe(lane), `${name} for ${clock(to(lane) - from(lane))}`)),
  });
  const ends = (name, tint, symbol) => {
    const chosen = rows.filter((lane) => lane.end === name);
    return {
      name,
      mode: "markers",
      marker: { color: color(tint), symbol, size: isCrowded ? 8 : 14, line: { color: color("card"), width: 1 } },
      y: chosen.map((lane) => lane.y),
      x: chosen.map((lane) => lane.ended / unit),
      hovertext: chosen.map((lane) => hover(describe(lane), `${name}: ${lane.reason}`)),
    };
  };
  const shorten = (text) => (text.length > 40 ? `${text.slice(0, 25)}…${text.slice(-14)}` : text);
  const named = rows.filter((lane) => lane.y % Math.ceil(rows.length / NAMED_LANES) === 0);
  const labels = named.map((lane) => shorten(isCrowded || width < 600 ? lane.name : describe(lane)));
  const left = 12 + 6.5 * Math.max(...labels.map((label) => label.length));
  const height = Math.min(26 * rows.length, 400);
  const pixel = rows.length / height;
  const hasRoom = (mark, next) => !next || ((next.seconds - mark.seconds) / seconds) * (width - left) > 70;
  const flags = {
    name: "marks",
    mode: "markers+text",
    marker: { color: color("purple"), symbol: "triangle-down", size: 9 },
    textfont: { color: color("purple") },
    textposition: "top center",
    cliponaxis: false,
    x: marks.map((mark) => mark.seconds / unit),
    y: marks.map(() => -0.5 - 6 * pixel),
    // A space, because Plotly does not bring back a label that was once empty.
    text: marks.map((mark, index) => (hasRoom(mark, marks[index + 1]) ? plain(mark.text) : " ")),
    hovertext: marks.map((mark) => hover(`${mark.text} at step ${mark.step}`)),
  };
  const traces = [
    bars("starting", "amber", rows, (lane) => lane.started, (lane) => lane.joined ?? lane.ended),
    bars("working", "green", rows.filter((lane) => known(lane.joined)), (lane) => lane.joined, (lane) => lane.ended),
    ends("left", "dim", "circle"),
    ends("lost", "red", "x"),
    flags,
  ];
  const xaxis = { range: [0, (1.01 * seconds) / unit], ticksuffix: suffix };
  const yaxis = {
    range: [rows.length - 0.5, -0.5 - 8 * pixel],
    tickvals: named.map((lane) => lane.y),
    ticktext: labels.map(plain),
    showgrid: false,
  };
  const more = { barmode: "overlay", shapes: rules(flags.x), margin: { l: left, r: 24, t: 20, b: 24, pad: 4 } };
  return {
    data: traces.map((trace) => ({ ...trace, hoverinfo: "text" })),
    layout: layout(height + 52, xaxis, yaxis, more),
  };
}
