// The lighthouse's dashboard. It shows what /api/v1/watch sends, about once a second, and computes nothing but times.
"use strict";

// A dashboard saved by `everstep report` contains all its data, and sends no requests.
const report = JSON.parse(document.getElementById("report")?.textContent ?? "null");
const JOB_PATH = "/jobs/";
const jobInPath = () =>
  location.pathname.startsWith(JOB_PATH) ? decoded(location.pathname.slice(JOB_PATH.length).replace(/\/+$/, "")) : "";
const job = report ? report.summary.job : jobInPath();
const main = document.getElementById("main");
const dialog = document.getElementById("dialog");
let mayOperate = false;
// The latest summary, or the list of all jobs. It stays on the page when the connection is lost.
let latest;
let lastMessageAt = 0;
let isOffline = false;
// The tracebacks of the job's failures, from a report or from a lighthouse that has ended.
let tracebacks = report?.words;
// Under failover, these addresses lead to the job's lighthouse too.
let proxies = [];

// Undo the escapes of an address. A text with a stray "%" stays as it is.
function decoded(text) {
  try {
    return decodeURIComponent(text);
  } catch {
    return text;
  }
}

// ---- building what is shown. Every text becomes a text node: names and errors are never read as HTML.

const SVG = new Set(["svg", "rect", "path", "title"]);
const VERBATIM = new Set(["pre", "code", "title"]);
const CODE_SPAN = /`([^`]+)`/g;

// In a text, what stands between backticks becomes code.
function withCodeSpans(child) {
  if (typeof child !== "string") return child;
  return child.split(CODE_SPAN).map((part, i) => (i % 2 ? h("code", { title: "click to select" }, part) : part));
}

function h(tag, attributes, ...children) {
  const element = SVG.has(tag) ? document.createElementNS("http://www.w3.org/2000/svg", tag) : document.createElement(tag);
  for (const [name, value] of Object.entries(attributes ?? {})) {
    if (name === "onclick") element.onclick = value;
    else if (value !== undefined && value !== null && value !== false) element.setAttribute(name, value);
  }
  const shown = children.flat(9).filter((child) => child !== null && child !== undefined && child !== false);
  element.append(...(VERBATIM.has(tag) ? shown : shown.flatMap(withCodeSpans)));
  return element;
}

// Make `old` like `fresh`, changing only what differs: focus, selection and scrolling stay as they are.
function patch(old, fresh) {
  if (old.nodeType !== fresh.nodeType || old.nodeName !== fresh.nodeName) return old.replaceWith(fresh);
  if (old.nodeType === Node.TEXT_NODE) {
    if (old.data !== fresh.data) old.data = fresh.data;
    return;
  }
  for (const { name } of [...old.attributes]) if (!fresh.hasAttribute(name)) old.removeAttribute(name);
  for (const { name, value } of fresh.attributes) if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  old.onclick = fresh.onclick;
  const [before, after] = [[...old.childNodes], [...fresh.childNodes]];
  after.forEach((child, i) => (i < before.length ? patch(before[i], child) : old.append(child)));
  before.slice(after.length).forEach((child) => child.remove());
}

function show(...children) {
  patch(main, h("main", { id: "main" }, ...children));
}

// ---- words

const UNITS = [[86400, "d"], [3600, "h"], [60, "min"], [1, "s"]];
const HALF_A_DAY_S = 43200;

function duration(seconds) {
  const [size, unit] = UNITS.find(([size]) => seconds >= size) ?? [1, "s"];
  return `${Math.max(0, Math.floor(seconds / size))} ${unit}`;
}

function clock(at, now) {
  const date = new Date(at * 1000);
  const time = date.toLocaleTimeString([], { hour12: false });
  return now - at > HALF_A_DAY_S ? `${date.toLocaleDateString()} ${time}` : time;
}

// Format a duration in up to two units, such as "2 h 10 min".
function exactDuration(seconds) {
  if (seconds < 10) return `${Math.max(0, Number(seconds.toFixed(1)))} s`;
  const [unitSize, smallerUnitSize] = UNITS.map(([size]) => size).filter((size) => seconds >= size);
  const rest = seconds % unitSize;
  return rest >= smallerUnitSize ? `${duration(seconds)} ${duration(rest)}` : duration(seconds);
}

const dayAndTime = (at) =>
  new Date(at * 1000).toLocaleString([], { month: "short", day: "numeric", hour: "2-digit", minute: "2-digit", hour12: false });
const formatCount = (number) => (number ?? 0).toLocaleString("en");
const speed = (rate) => (rate >= 1 || rate === 0 ? rate.toFixed(1) + " steps/s" : `${(1 / rate).toFixed(1)} s/step`);
const percent = (part) => `${(part * 100).toFixed(1)}%`;
const compact = (number) => (String(number).length > 8 ? number.toExponential() : String(number));
const short = (number) => (typeof number === "string" ? number : compact(Number(number.toPrecision(4))));
const groupName = (name) => (name === "" ? "all workers" : name);
const titleOf = (name) => (name === "" ? "The workers" : `Group ${name}`);

// Return the file name of the job's script, or "". `script` is a command line, quoted for a shell.
function scriptName({ script }) {
  const [path] = /^(?:'[^']*'|"[^"]*"|\S)*/.exec(script);
  return path.replace(/'([^']*)'|"([^"]*)"/g, "$1$2").split("/").at(-1);
}

const LANE = {
  training: "training", running: "training", leaving: "training", recovering: "recovering",
  waiting: "waiting", rival: "waiting", starting: "waiting", silent: "detecting", stalled: "detecting",
  "planned restart": "planned",
};
const laneOf = (state) => LANE[state] ?? "absent";
const TONE = { training: "good", running: "good", finished: "good", left: "dim", failed: "bad",
  stalled: "bad", "not training": "bad" };
const toneOf = (state) => TONE[state] ?? "busy";

// A job's end stays true in a saved report and without a connection, and nothing else does.
const isLive = () => !report && !isOffline;
const isStale = (summary) => !isLive() && !summary.ending;
const toneOfJob = (summary) => (isStale(summary) ? "dim" : summary.tone);
const headlineOf = (summary) => (!isStale(summary) ? summary.headline : report ? `SNAPSHOT: ${summary.headline}` : "NO CONNECTION");
// The lighthouse's ages count back from the summary's time, which is not the present in a report.
const dated = (text) => (report ? text.replace(/(\d (?:s|min|h|d)) ago\b/g, "$1 before the snapshot") : text);
const andMore = (count, what) => count > 0 && h("p", { class: "dim" }, `and ${formatCount(count)} ${what}`);

const isStepping = (summary) => ["training", "running"].includes(summary.state) && !summary.ending && !isOffline;
const hasGroups = (summary) => summary.mode === "replica-groups";
const reasonOf = (summary) => (summary.ending ? summary.ending.why : summary.why);

// ---- a job

// This many stragglers, and this many groups with problems, get a paragraph.
const SHOWN_MAX = 5;

function epochInWords({ loop }) {
  if (!loop || loop.epoch >= loop.epochs) return null;
  const laterEpochs = loop.epochs - 1 - loop.epoch;
  return h("span", {}, "epoch ", h("b", {}, formatCount(loop.epoch)),
    laterEpochs ? ` (${formatCount(laterEpochs)} more to go)` : " (the last)");
}

function headline(summary) {
  const rate = summary.steps_per_s;
  const usual = summary.usual_steps_per_s;
  const formerly = summary.former_steps_per_s ? `, formerly ${speed(summary.former_steps_per_s)}` : "";
  return h("div", { class: "headline" },
    h("h1", { class: toneOfJob(summary) }, headlineOf(summary)),
    isStale(summary) && !report && h("span", {}, `last seen at ${clock(summary.at, Date.now() / 1000)}`),
    summary.wanted > 0 && !summary.ending && !isOffline && !(summary.is_degraded && summary.training < summary.wanted) &&
      h("span", {}, h("b", {}, `${summary.training} of ${summary.wanted}`), isStepping(summary) ? " groups training" : " groups"),
    epochInWords(summary),
    summary.step_s_ago !== null &&
      h("span", {}, "step ", h("b", {}, formatCount(summary.step)),
        summary.counts_from_restart && " since the restart",
        summary.last_step && ` of ${formatCount(summary.last_step)}`),
    isStepping(summary) && rate !== null &&
      h("span", {}, h("b", {}, speed(rate)), usual ? h("span", { class: "dim" }, ` usually ${speed(usual)}${formerly}`) : ""),
    summary.done_in_s !== null && isLive() &&
      h("span", {}, "done in ", h("b", {}, exactDuration(summary.done_in_s)),
        h("span", { class: "dim" }, ` ${dayAndTime(summary.at + summary.done_in_s)}`)),
    summary.has_had_spares && !summary.ending &&
      h("span", { class: summary.spares === 0 && "bad" }, h("b", {}, summary.spares ? formatCount(summary.spares) : "no"),
        summary.spares > 1 ? " spares left" : " spare left"),
    summary.loss !== null &&
      h("span", { class: typeof summary.loss === "string" && "bad" }, "loss ", h("b", {}, short(summary.loss))),
    summary.saved_s_ago !== null && summary.state !== "finished" && !isOffline &&
      h("span", {}, "stored checkpoint ", h("b", {}, duration(summary.saved_s_ago)), report ? " before the snapshot" : " ago"));
}

// Where the time since the job's first step went.
function goodput(summary) {
  if (summary.goodput === null) return null;
  const lost = Object.entries(summary.lost).filter(([, part]) => part >= 0.001 && part * summary.wall_s >= 0.05)
    .map(([why, part]) => `${exactDuration(part * summary.wall_s)} to ${why}`);
  return h("p", { class: "dim" }, "goodput ", summary.is_goodput_upper_bound && "at most ", h("b", {}, percent(summary.goodput)),
    lost.length > 0 && ` of ${exactDuration(summary.wall_s)} (lost ${lost.join(", ")})`);
}

function detailsButton(group, summary) {
  const hasDetails = group.log || group.has_last_words;
  return hasDetails && h("button", { onclick: () => showFailure(summary.job, group) }, "details");
}

function restartButton(group, summary) {
  const query = { job: summary.job, group: group.name };
  const question = group.name === ""
    ? `Restart all workers? They resume from ${summary.memory?.step ? "the in-memory" : "the script's own"} checkpoint.`
    : `Restart group ${group.name}?`;
  return mayOperate && group.can_restart && h("button", { onclick: () => confirmThen(question, "restart", query) }, "restart");
}

function problem(group, summary) {
  const why = group.why ? `: ${group.why}` : "";
  const mayNeedRestart = ["failed", "stalled", "waiting", "restarting"].includes(group.state);
  return h("div", { class: `problem ${toneOf(group.state)}` },
    h("p", {}, h("b", {}, `${titleOf(group.name)}: ${group.state}`),
      ` for ${duration(summary.at - group.since)}${why}`),
    group.next && h("p", { class: "dim" }, "Next: ", group.next),
    h("p", {}, detailsButton(group, summary), " ", mayNeedRestart && restartButton(group, summary)),
    group.stacks && h("pre", { tabindex: 0 }, group.stacks));
}

function row(group, summary) {
  const isInQuorum = ["training", "recovering"].includes(group.state);
  return h("tr", {},
    h("td", { "data-name": "group" }, groupName(group.name)),
    h("td", { "data-name": "on" }, group.host),
    h("td", { class: isStale(summary) || (isInQuorum && summary.state === "starting") ? "dim" : toneOf(group.state) }, group.state),
    h("td", { "data-name": "for" }, duration(summary.at - group.since)),
    h("td", { "data-name": "step", class: "number" },
      group.step === null ? "" : formatCount(group.step)),
    h("td", { "data-name": "restarts", class: "number" },
      group.restarts_max ? `${group.restarts}/${group.restarts_max}` : String(group.restarts ?? 0)),
    h("td", { class: "failure" }, group.failure && `${clock(group.failed_at, summary.at)} ${group.failure} `,
      (group.is_well || summary.state === "finished") && detailsButton(group, summary)),
    h("td", { class: "actions" },
      mayOperate && group.has_agent && h("button", { onclick: () => showLog(summary.job, group) }, "log"),
      mayOperate && isInQuorum && " ",
      mayOperate && isInQuorum && h("button", {
        onclick: () => confirmThen(`Remove group ${group.name} from the job after the current step?`, "drain",
          { job: summary.job, group: group.name }) }, "drain")));
}

function table(summary) {
  const names = ["group", "host", "state", "for", "step", "restarts", "last failure", ""];
  const classes = { step: "number", restarts: "number", "last failure": "failure" };
  const head = names.map((name) => h("th", { class: classes[name] }, name));
  const hidden = summary.known - summary.groups.length;
  return [
    h("table", {}, h("thead", {}, h("tr", {}, head)), h("tbody", {}, summary.groups.map((group) => row(group, summary)))),
    hidden > 0 && h("p", { class: "dim" }, `and ${formatCount(hidden)} more; groups with problems are shown first`)];
}

function excluded(summary) {
  return Object.entries(summary.excluded_nodes).map(([node, why]) => h("div", { class: "problem bad" },
    h("p", {}, h("b", {}, `Node ${node}: excluded`), `: ${why} `, mayOperate && h("button", {
      onclick: () => confirmThen(`Let node ${node} join again?`, "admit-node", { job: summary.job, node }) }, "admit"))));
}

function lane(group, from, now) {
  const bars = group.turns.map(([at, state], i) => {
    if (["finished", "left"].includes(state)) return null; // it ended on purpose, so it is not drawn as absent
    const until = i + 1 < group.turns.length ? group.turns[i + 1][0] : now;
    const scale = 1000 / (now - from);
    return h("rect", { class: laneOf(state), x: ((at - from) * scale).toFixed(1), y: 0, height: 10,
      width: Math.max(2, (until - at) * scale).toFixed(1) });
  });
  return [h("span", { title: groupName(group.name) }, groupName(group.name)),
    h("svg", { viewBox: "0 0 1000 10", preserveAspectRatio: "none", role: "img",
      "aria-label": `group ${group.name} is ${group.state}` }, bars)];
}

// The timeline and the curves share one time axis. Return how many seconds it reaches back.
function shownSeconds({ at, groups, history, losses }) {
  const spans = groups.filter((group) => group.turns.length).map((group) => at - group.turns[0][0]);
  return Math.max(1, history[0]?.[0] ?? 0, losses[0]?.[0] ?? 0, ...spans);
}

const axisTimes = (seconds) => [seconds, seconds / 2, 0];
const timeAxis = (seconds, now) =>
  h("div", { class: "x-axis" }, axisTimes(seconds).map((ago) => h("span", {}, clock(now - ago, now))));

function timeline(summary) {
  const groups = summary.groups.filter((group) => group.turns.length);
  if (!groups.length) return [];
  const seconds = shownSeconds(summary);
  const hasTrained = groups.some((group) => group.turns.some(([, state]) => state === "training"));
  const legend = [["training", hasTrained ? "training" : "running"], ["recovering", "recovering"],
    ["planned", "planned restart"], ["waiting", "starting or waiting"], ["detecting", "not responding"], ["absent", "down"]]
    .filter(([name]) => name !== "recovering" || hasGroups(summary));
  return [
    h("h2", {}, `Timeline: ${duration(seconds)}`),
    h("div", { class: "lanes" }, groups.map((group) => lane(group, summary.at - seconds, summary.at)),
      timeAxis(seconds, summary.at)),
    h("p", { class: "legend" }, legend.map(([name, text]) =>
      h("span", {}, h("svg", { viewBox: "0 0 1 1" }, h("rect", { class: name, width: 1, height: 1 })), text)))];
}

// Return three to six round numbers at equal distances, the highest first, that enclose `low` and `high`.
function ticks(low, high) {
  const isFlat = high - low <= 1e-6 * Math.abs(high);
  const range = isFlat ? Math.abs(high) || 1 : high - low;
  const power = 10 ** Math.floor(Math.log10(range / 4));
  const distance = power * ([1, 2, 5].find((factor) => factor * power >= range / 4) ?? 10);
  const first = Math.floor(low / distance);
  const last = Math.max(Math.ceil(high / distance), first + 2);
  return Array.from({ length: last - first + 1 }, (_, i) => Number(((last - i) * distance).toPrecision(10)));
}

// The kinds of vertical marks, each with its words in the legend.
const MARKS = { failure: "a failure", restart: "a planned restart", rollback: "a rollback", resize: "a resize",
  stored: "a stored checkpoint", spike: "a spike", skip: "skipped data", gap: "not finite" };
// A loss is a spike if it is this many times as far above the median as the curve's usual range is wide.
const SPIKE_FACTOR = 10;
// The first points of a curve are too few to tell a spike by.
const BASELINE_POINTS = 5;
// If this many points in a row are spikes, a second curve shows them on a logarithmic scale.
const EXPLODED_POINTS = 2;
// A curve is interrupted between two points that are this many times as far apart as their neighbors.
const PAUSE_FACTOR = 2.5;
const NEIGHBORS = 4;
const LISTED_MAX = 10;

const quantile = (numbers, share) => numbers.toSorted((a, b) => a - b)[Math.floor(share * (numbers.length - 1))];

// Return for each point whether nothing was reported for unusually long before it.
function pauses(points) {
  const distances = points.slice(1).map(([ago], i) => points[i][0] - ago);
  const usual = (i) => quantile(distances.slice(Math.max(0, i - NEIGHBORS), i + NEIGHBORS + 1), 0.5);
  return [false, ...distances.map((distance, i) => distance > PAUSE_FACTOR * usual(i))];
}

// Draw a curve. `points` are [seconds ago, number or null if it is not finite, text], oldest first.
// `marks` are [seconds ago, kind, text]. The y axis begins at `bottom`, or without one near the lowest
// number. `isLeftOut(i)` hides a point, and `label` writes a level of the y axis.
function chart(title, points, summary, marks, { bottom, isLeftOut = () => false, label = compact } = {}) {
  if (points.length < 3) return [];
  const oldest = shownSeconds(summary);
  const isDrawn = points.map(([, number], i) => number !== null && !isLeftOut(i));
  const numbers = points.filter((_, i) => isDrawn[i]).map(([, number]) => number);
  const levels = numbers.length ? ticks(bottom ?? Math.min(...numbers), Math.max(...numbers)) : ticks(0, 1);
  const [low, high] = [levels.at(-1), levels[0]];
  // The picture is 1000 wide and 100 high. It is stretched to fit, so the labels are HTML beside it.
  const x = (ago) => (1000 * (1 - ago / oldest)).toFixed(1);
  const y = (number) => (100 * (high - number) / (high - low)).toFixed(1);
  const followsPause = pauses(points);
  // A piece of the curve begins with a line of no length, so that a single point shows as a dot.
  const path = points.map(([ago, number], i) => (!isDrawn[i] ? ""
    : `${!isDrawn[i - 1] || followsPause[i] ? `M${x(ago)} ${y(number)}` : ""}L${x(ago)} ${y(number)}`));
  const grid = [...levels.map((level) => `M0 ${y(level)}H1000`), ...axisTimes(oldest).map((ago) => `M${x(ago)} 0V100`)];
  // Each point has the area up to the next one, which shows its text under the pointer.
  const until = (i) => (followsPause[i + 1] ?? true ? points[i] : points[i + 1])[0];
  const areas = points.map(([ago, number, text], i) => text && h("rect", { class: number === null ? "gap" : "point",
    x: x(ago), y: 0, height: 100, width: Math.max(2, x(until(i)) - x(ago)).toFixed(1) }, h("title", {}, text)));
  const shown = marks.filter(([ago]) => ago <= oldest);
  const kinds = new Set([...shown.map(([, kind]) => kind), points.some(([, number]) => number === null) && "gap"]);
  const legend = Object.entries(MARKS).filter(([kind]) => kinds.has(kind));
  return h("div", { class: "chart" },
    h("h2", {}, title, legend.map(([kind, text]) => h("small", { class: kind }, `${kind === "gap" ? "▒" : "┆"} ${text}`))),
    h("div", { class: "y-axis" }, levels.map((level) => h("span", {}, label(level)))),
    h("svg", { viewBox: "0 0 1000 100", preserveAspectRatio: "none", role: "img", "aria-label": `${title} over time` },
      areas,
      h("path", { class: "grid", d: grid.join("") }),
      shown.map(([ago, kind, text]) =>
        h("path", { class: `mark ${kind}`, d: `M${x(ago)} ${kind === "stored" ? 85 : 0}V100` }, h("title", {}, text.replace(CODE_SPAN, "$1")))),
      h("path", { class: "curve", d: path.join("") })),
    timeAxis(oldest, summary.at));
}

function incidentMarks({ incidents: all, at: now }) {
  return all.flatMap(({ at, text, reason, resize }) => {
    const kind = { failure: "failure", rollback: "rollback", growth: "resize" }[reason] ?? "restart";
    return [...new Set([kind, resize ? "resize" : kind])].map((each) => [Math.max(0, now - at), each, text]);
  });
}

// Return the loss above which a value would flatten these.
function spikeLimit(numbers) {
  const [low, median, high] = [0.1, 0.5, 0.75].map((share) => quantile(numbers, share));
  // A training begins with its highest losses, which belong to the curve.
  const start = Math.min(...numbers.slice(0, 2));
  return median + SPIKE_FACTOR * (Math.max(high - low, Math.abs(median) / 2, (start - median) / 2) || Infinity);
}

// Return a limit for each loss, by the losses before it that are no spikes. So an explosion of any length raises none.
function spikeLimits(losses) {
  const baseline = [];
  const first = losses.filter(Number.isFinite).slice(0, BASELINE_POINTS);
  return losses.map((loss) => {
    const limit = spikeLimit(baseline.length < BASELINE_POINTS ? first : baseline);
    if (Number.isFinite(loss) && loss <= limit) baseline.push(loss);
    return limit;
  });
}

// List the latest items in one line.
function latestOf(what, items, after = "") {
  const earlier = items.length > LISTED_MAX ? `${formatCount(items.length - LISTED_MAX)} earlier ones; ` : "";
  return items.length > 0 && h("p", { class: "dim" }, `${what}: ${earlier}${items.slice(-LISTED_MAX).join("; ")}${after}`);
}

function lossChart(summary) {
  const isNumber = (loss) => typeof loss === "number";
  const limits = spikeLimits(summary.losses.map(([, , loss]) => loss));
  const at = (step, loss) => `${short(loss)} at step ${formatCount(step)}`;
  // A point has the latest loss of its interval, and the highest one (core/status/loss_curve.py).
  const points = summary.losses.map(([ago, step, loss]) => [ago, isNumber(loss) ? loss : null, at(step, loss)]);
  const isLeftOut = (i) => i >= 0 && points[i][1] !== null && points[i][1] > limits[i];
  // Of several spikes in a row, only the first is marked. Nor is the end of a gap.
  const spikes = summary.losses.filter(([, , loss, , peak], i) =>
    isNumber(loss) && (isNumber(peak) ? peak > limits[i] : points[i - 1]?.[1] !== null) && !isLeftOut(i - 1))
    .map(([ago, , , step, peak]) => [ago, "spike", at(step, peak)]);
  const gaps = summary.losses.flatMap(([, , loss, step], i) => {
    const before = summary.losses[i - 1];
    if (isNumber(loss) || (before && !isNumber(before[2]))) return [];
    return `${at(step, loss)}${before ? `, after ${at(before[1], before[2])}` : ""}`;
  });
  const stored = summary.memory?.stored_steps ?? [];
  const storedMarks = stored.map(({ step, saved_s_ago: ago }) => [ago, "stored", `step ${formatCount(step)} was stored`]);
  // A skip is marked where the curve has last passed its step, since a rollback repeats steps.
  const skipped = summary.memory?.skipped ?? [];
  const skipMarks = skipped.flatMap(({ step, text }) => {
    const point = summary.losses.findLast(([, reached], i) => reached >= step && (summary.losses[i - 1]?.[1] ?? reached - 1) < step);
    return point ? [[point[0], "skip", text]] : [];
  });
  const marks = [...storedMarks, ...incidentMarks(summary), ...skipMarks];
  const hasExploded = points.some((_, i) => Array.from({ length: EXPLODED_POINTS }, (_, back) => i - back).every(isLeftOut));
  const logarithms = points.map(([ago, loss, text]) => [ago, loss === null ? null : Math.log10(loss), text]);
  return [chart("Loss", points, summary, [...marks, ...spikes], { isLeftOut }),
    hasExploded && chart("Loss, on a logarithmic scale", logarithms, summary, marks,
      { isLeftOut: (i) => !Number.isFinite(logarithms[i][1]), label: (level) => short(10 ** level) }),
    latestOf("Spikes", spikes.map(([, , text]) => text)), latestOf("Not finite", gaps),
    points.length > 0 && latestOf("Stored steps", stored.map(({ step }) => formatCount(step)),
      ". `everstep checkpoints` lists those that remain.")];
}

function charts(summary) {
  // Slow steps are counted by the minute or the hour, so that the axis has no tiny fractions.
  const fastest = Math.max(...summary.history.map(([, rate]) => rate));
  const [size, unit] = UNITS.findLast(([size]) => fastest * size >= 1) ?? [1, "s"];
  const speeds = summary.history.map(([ago, rate]) => [ago, rate * size]);
  return h("div", {}, chart(`Speed in steps/${unit}`, speeds, summary, incidentMarks(summary), { bottom: 0 }), lossChart(summary));
}

function incidents(summary) {
  const none = !summary.incidents.length &&
    h("p", { class: "dim" }, `No ${hasGroups(summary) ? "group" : "worker"} has failed since ${clock(summary.incidents_since, summary.at)}.`);
  const all = [...summary.incidents, ...summary.stalls].sort((a, b) => b.at - a.at);
  const item = (incident) => h("li", {}, h("time", {}, clock(incident.at, summary.at)),
    h("span", {}, incident.text, incident.log && h("small", {}, ` Log: ${incident.log}`), " ",
      incident.has_last_words && h("button", { onclick: () => showIncident(summary.job, incident) }, "traceback")));
  return [h("ol", { class: "incidents" }, all.map(item)), none,
    andMore(summary.incident_count - summary.incidents.length, "earlier, which are not listed")];
}

function showJob(summary) {
  if (summary === null) {
    document.title = `${job}: not found`;
    show(h("h1", {}, "No such job"), h("p", {}, `The job ${job} has not connected yet. This page updates when it does.`));
    return;
  }
  const isPlain = headlineOf(summary) === "TRAINING";
  const progress = isPlain ? `${summary.training}/${summary.wanted}` : headlineOf(summary).toLowerCase();
  const name = scriptName(summary);
  document.title = `${progress} · ${name || summary.job}`;
  patch(document.getElementById("job"), h("span", { id: "job" }, name && h("b", {}, name), ` job ${summary.job}`));
  const unhealthy = summary.groups.filter((group) => !group.is_well);
  const question = hasGroups(summary) ? "Stop the job after the current step?"
    : summary.memory?.has_directory ? "Save a checkpoint after the current step, and stop the job?"
    : summary.memory ? "Stop the job? Its in-memory checkpoint is discarded."
    : "Stop the job? It saves first only if it has a checkpointer with a directory, or its own signal handler.";
  const stop = () => confirmThen(question, "stop", { job });
  show(
    headline(summary),
    report && isStale(summary) && h("p", {}, h("b", {}, `This is a snapshot of ${new Date(summary.at * 1000).toLocaleString()}.`),
      " The job had not ended then, and this page does not update."),
    summary.script && h("p", { class: "dim" }, h("code", {}, summary.script), `, started ${dayAndTime(summary.started_at)}`),
    reasonOf(summary) && h("p", { class: isStepping(summary) ? "busy" : toneOfJob(summary) }, dated(reasonOf(summary))),
    // The first lines are the open conditions.
    summary.about_steps.map((line, i) => h("p", { class: i < summary.conditions.length && "bad" }, dated(line))),
    goodput(summary),
    summary.slow.slice(0, SHOWN_MAX).map(({ group, why: how }) => h("p", { class: "busy" }, `Group ${group} is slow (a straggler): ${how}`)),
    andMore(summary.slow.length - SHOWN_MAX, "more stragglers"),
    summary.state !== "finished" && [unhealthy.slice(0, SHOWN_MAX).map((group) => problem(group, summary)),
      andMore(unhealthy.length - SHOWN_MAX, "more groups with problems, in the table")],
    table(summary),
    excluded(summary),
    h("h2", {}, "What happened"), incidents(summary),
    timeline(summary), charts(summary),
    mayOperate && !summary.ending && (summary.training > 0 || summary.groups.some((group) => group.has_agent)) &&
      h("p", {}, h("button", { onclick: stop }, "stop the job")));
}

function showJobs({ jobs, count: total }) {
  document.title = isOffline ? "no connection · Everstep" : "Everstep";
  if (!jobs.length) {
    show(h("h1", {}, "No job yet"), h("p", {}, "No job has connected to this lighthouse. Start a job with ",
      h("code", {}, `everstep run --lighthouse ${location.host} …`), ", and the dashboard shows it."));
    return;
  }
  const head = ["job", "started", "state", "groups", "step", "speed", "goodput", "lost", ""].map((name) => h("th", {}, name));
  show(h("h1", {}, total === 1 ? "1 job" : `${formatCount(total)} jobs`),
    h("table", {}, h("thead", {}, h("tr", {}, head)), h("tbody", {}, jobs.map((summary) => h("tr", {},
      h("td", { class: "job" }, h("a", { href: `/jobs/${encodeURIComponent(summary.job)}` }, summary.script || summary.job),
        summary.script && h("div", { class: "dim" }, `job ${summary.job}`)),
      h("td", { "data-name": "started" }, summary.started_at ? dayAndTime(summary.started_at) : ""),
      h("td", { class: toneOfJob(summary) }, headlineOf(summary)),
      h("td", { "data-name": "groups" }, summary.wanted && !summary.ending ? `${summary.training} of ${summary.wanted}` : ""),
      h("td", { "data-name": "step" }, formatCount(summary.step)),
      h("td", {}, isStepping(summary) && summary.steps_per_s !== null ? speed(summary.steps_per_s) : ""),
      h("td", { "data-name": "goodput" }, summary.goodput === null ? "" : (summary.is_goodput_upper_bound ? "≤" : "") + percent(summary.goodput)),
      h("td", { "data-name": "lost" }, summary.goodput === null ? "" : exactDuration(summary.lost_s)),
      h("td", { class: "job" }, reasonOf(summary)))))),
    andMore(total - jobs.length, "more, which are not listed"));
}

function showLatest() {
  if (latest !== undefined) (job ? showJob : showJobs)(latest);
}

// ---- dialogs

function openDialog(...children) {
  dialog.replaceChildren(...children);
  if (!dialog.open) dialog.showModal();
}

const closeButton = (text = "close") => h("button", { onclick: () => dialog.close() }, text);

// Return the lighthouse's answer to a button, or else why there is none.
async function answerTo(verb, query, method = "GET") {
  try {
    const signal = AbortSignal.timeout(REQUEST_TIMEOUT_MS);
    return await (await request(`/api/v1/${verb}?${new URLSearchParams(query)}`, { method, signal })).text();
  } catch {
    const effect = method === "POST" ? " Check the job's status before you repeat this request." : "";
    return `The lighthouse does not answer. The job may have ended, or the connection is down.${effect}`;
  }
}

const readLog = (query) => answerTo("log", query);

async function showLog(jobId, group) {
  const text = await readLog({ job: jobId, group: group.name, now: 1 });
  openDialog(h("b", {}, `${titleOf(group.name)}: recent output`), h("pre", { tabindex: 0 }, text),
    h("button", { onclick: () => showLog(jobId, group) }, "refresh"), " ", closeButton());
  const shown = dialog.querySelector("pre");
  shown.scrollTop = shown.scrollHeight;
}

function showTraceback(title, text, log) {
  openDialog(h("b", {}, title), h("pre", { tabindex: 0 }, text || "No output was recorded for this failure."),
    log ? h("p", {}, "Full log: ", h("code", {}, log)) : "", closeButton());
}

async function showFailure(jobId, group) {
  const text = tracebacks ? tracebacks.groups[group.name] : await readLog({ job: jobId, group: group.name });
  showTraceback(`${titleOf(group.name)}: ${group.failure}`, text, group.log && `${group.host}:${group.log}`);
}

async function showIncident(jobId, { number, text, log }) {
  showTraceback(text, tracebacks ? tracebacks.incidents[number] : await readLog({ job: jobId, incident: number }), log);
}

function confirmThen(question, verb, query) {
  const go = async ({ target }) => {
    // A second click must not send the request again.
    target.disabled = true;
    openDialog(h("p", {}, await answerTo(verb, query, "POST")), closeButton());
  };
  openDialog(h("p", {}, question), h("button", { onclick: go }, verb), " ", closeButton("cancel"));
}

// Watch the job with this key, or with the key in this address.
function useKey(text) {
  sessionStorage.setItem("key", decoded(text.trim().split("#key=").at(-1)));
  main.replaceChildren(h("p", {}, "Connecting to the lighthouse …"));
  watch();
}

function askForKey() {
  const wasWrong = sessionStorage.getItem("key") !== null;
  sessionStorage.removeItem("key");
  latest = undefined;
  const input = h("input", { type: "password", autocomplete: "off", "aria-label": "key", size: 40 });
  const form = h("form", {}, input, " ", h("button", {}, "open"));
  form.onsubmit = (event) => {
    event.preventDefault();
    useKey(input.value);
  };
  main.replaceChildren(h("h1", {}, "This dashboard requires a key"),
    wasWrong ? h("p", { class: "bad" }, "This key is not valid for this lighthouse.") : "",
    h("p", {}, "Run ", h("code", {}, "everstep page"), " on a machine with the job token, and open the address that it prints. ",
      "Or paste that address, or its key, here:"), form);
  input.focus();
}

// ---- the lighthouse. The key goes in a header, which a browser never adds by itself, so other sites cannot use it.

const REQUEST_TIMEOUT_MS = 15000;
// The stream has a message or a comment at least every two seconds.
const SILENCE_MS = 6000;
// This ends the running `watch`.
let watching = null;

function request(path, options = {}) {
  const key = sessionStorage.getItem("key");
  return fetch(path, { ...options, headers: key ? { Authorization: `Bearer ${key}` } : {} });
}

function onMessage(message) {
  const kind = /^event: (.*)$/m.exec(message)?.[1];
  const data = /^data: (.*)$/m.exec(message)?.[1];
  if (data === undefined) return;
  const value = JSON.parse(data);
  proxies = value?.doors ?? proxies;
  if (kind === "access") {
    mayOperate = value.may_operate;
    tracebacks = undefined;
  } else if (kind === "tracebacks") {
    tracebacks = value;
  } else {
    latest = value;
    isOffline = false;
    showLatest();
  }
}

async function watch() {
  watching?.abort();
  const { signal } = (watching = new AbortController());
  // No key has other characters, and a header cannot carry all of them.
  if (/[^ -~]/.test(sessionStorage.getItem("key") ?? "")) return askForKey();
  while (!signal.aborted) {
    try {
      const answer = await request(`/api/v1/watch?${new URLSearchParams(job ? { job } : {})}`, { signal });
      if (answer.status === 401) return askForKey();
      if (!answer.ok) throw new Error(await answer.text());
      const reader = answer.body.pipeThrough(new TextDecoderStream()).getReader();
      for (let text = "", part = await reader.read(); !part.done; part = await reader.read()) {
        lastMessageAt = Date.now();
        const messages = (text + part.value).split("\n\n");
        text = messages.pop();
        messages.forEach(onMessage);
        if (isOffline && latest !== undefined) setOffline(false);
      }
    } catch (error) {
      console.warn(error);
    }
    if (!signal.aborted) setOffline(true);
    await new Promise((resolve) => setTimeout(resolve, 1000));
  }
}

function setOffline(value) {
  isOffline = value;
  showLatest();
  showConnection();
}

function showConnection() {
  const silence = Date.now() - lastMessageAt;
  if (!isOffline && lastMessageAt > 0 && silence > SILENCE_MS) return setOffline(true);
  const isLost = isOffline && latest !== undefined && !latest?.ending;
  const link = document.getElementById("link");
  link.className = isLost ? "bad" : "";
  link.textContent = isLost ? `the lighthouse has not answered for ${duration(silence / 1000)}; showing the last known state`
    : isOffline && latest?.ending ? "the job has ended, and so has its lighthouse" : "";
  // The key goes along only if the reader follows a link.
  const key = sessionStorage.getItem("key");
  const place = location.pathname + (key ? `#key=${encodeURIComponent(key)}` : "");
  for (const proxy of isLost ? proxies.filter((each) => each !== location.host) : [])
    link.append("; try ", h("a", { href: `//${proxy}${place}` }, proxy));
}

// Take the key out of the address bar, and return whether there was one.
function takeKeyFromAddress() {
  const { hash } = location;
  if (!hash.startsWith("#key=")) return false;
  history.replaceState(null, "", location.pathname);
  useKey(hash);
  return true;
}

document.getElementById("job").textContent = job;
if (report) {
  showJob(report.summary);
  document.getElementById("link").textContent = `snapshot as of ${new Date(report.summary.at * 1000).toLocaleString()}`;
} else {
  setInterval(showConnection, 1000);
  // If only the key is new, a pasted address does not load the page again.
  addEventListener("hashchange", takeKeyFromAddress);
  if (!takeKeyFromAddress()) watch();
}
