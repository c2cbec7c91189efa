// The lighthouse's page. It shows what /api/v1/watch sends, about once a second, and computes nothing but times.
"use strict";

// A page of `everstep report` has all that it shows in it, and asks nobody.
const report = JSON.parse(document.getElementById("report")?.textContent ?? "null");
const job = report ? report.summary.job : location.pathname.startsWith("/jobs/") ? decodeURIComponent(location.pathname.slice(6)) : "";
const main = document.getElementById("main");
const dialog = document.getElementById("dialog");
let mayOperate = false;
let newsAt = 0;
// Under failover, these addresses lead to the job's lighthouse too.
let doors = [];

// ---- building what is shown. Every text becomes a text node: names and errors are never read as HTML.

const SVG = new Set(["svg", "rect", "path", "title"]);

function h(tag, attributes, ...children) {
  const element = SVG.has(tag) ? document.createElementNS("http://www.w3.org/2000/svg", tag) : document.createElement(tag);
  for (const [name, value] of Object.entries(attributes ?? {})) {
    if (name === "onclick") element.onclick = value;
    else if (value !== undefined && value !== null && value !== false) element.setAttribute(name, value);
  }
  element.append(...children.flat(9).filter((child) => child !== null && child !== undefined && child !== false));
  return element;
}

// Make `old` like `fresh`, changing only what differs: focus, selection and scrolling stay as they are.
function become(old, fresh) {
  if (old.nodeType !== fresh.nodeType || old.nodeName !== fresh.nodeName) return old.replaceWith(fresh);
  if (old.nodeType === Node.TEXT_NODE) {
    if (old.data !== fresh.data) old.data = fresh.data;
    return;
  }
  for (const { name } of [...old.attributes]) if (!fresh.hasAttribute(name)) old.removeAttribute(name);
  for (const { name, value } of fresh.attributes) if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  old.onclick = fresh.onclick;
  const [before, after] = [[...old.childNodes], [...fresh.childNodes]];
  after.forEach((child, i) => (i < before.length ? become(before[i], child) : old.append(child)));
  before.slice(after.length).forEach((child) => child.remove());
}

function show(...children) {
  become(main, h("main", { id: "main" }, ...children));
}

// ---- words

const UNITS = [[86400, "d"], [3600, "h"], [60, "min"], [1, "s"]];

function span(seconds) {
  const [size, unit] = UNITS.find(([size]) => seconds >= size) ?? [1, "s"];
  return `${Math.max(0, Math.floor(seconds / size))} ${unit}`;
}

function clock(at, now) {
  const date = new Date(at * 1000);
  const time = date.toLocaleTimeString([], { hour12: false });
  return now - at > 43200 ? `${date.toLocaleDateString()} ${time}` : time;
}

// In two units, such as "2 h 10 min".
function exactSpan(seconds) {
  const place = UNITS.findIndex(([size]) => seconds >= size);
  const [rest, smaller] = place < 0 ? [] : [seconds % UNITS[place][0], UNITS[place + 1]?.[0]];
  if (seconds < 10) return `${Math.max(0, Number(seconds.toFixed(1)))} s`;
  return rest >= smaller ? `${span(seconds)} ${span(rest)}` : span(seconds);
}

const dayAndTime = (at) =>
  new Date(at * 1000).toLocaleString([], { month: "short", day: "numeric", hour: "2-digit", minute: "2-digit", hour12: false });
const count = (number) => (number ?? 0).toLocaleString("en");
const speed = (rate) => (rate >= 1 || rate === 0 ? rate.toFixed(1) + " steps/s" : `${(1 / rate).toFixed(1)} s/step`);
const percent = (part) => `${(part * 100).toFixed(1)}%`;
const short = (number) => (typeof number === "string" ? number : String(Number(number.toPrecision(4))));
const marked = (text) => text.split("`").map((part, i) => (i % 2 ? h("code", { title: "a click selects it" }, part) : part));
const groupName = (name) => (name === "" ? "all workers" : name);
const titleOf = (name) => (name === "" ? "The workers" : `Group ${name}`);

const LANE = {
  training: "training", running: "training", leaving: "training", recovering: "recovering",
  waiting: "waiting", rival: "waiting", starting: "waiting", silent: "detecting",
};
const laneOf = (state) => LANE[state] ?? "absent";
const TONE = { training: "good", running: "good", finished: "good", left: "dim", failed: "bad",
  stalled: "bad", "not training": "bad" };
const toneOf = (state) => TONE[state] ?? "busy";
const toneOfJob = (now) => (now.ending ? TONE[now.ending.outcome] ?? "dim" : now.is_degraded ? "busy" : toneOf(now.state));
const isStepping = (now) => ["training", "running"].includes(now.state);
const reasonOf = (now) => (now.ending ? now.ending.why : now.why);

// ---- a job

function headline(now) {
  const rate = now.steps_per_s;
  const usual = now.usual_steps_per_s;
  return h("div", { class: "headline" },
    h("h1", { class: toneOfJob(now) }, now.headline),
    now.wanted > 0 && !now.ending && !(now.is_degraded && now.training < now.wanted) &&
      h("span", {}, h("b", {}, `${now.training} of ${now.wanted}`), " groups train"),
    now.step_s_ago !== null && h("span", {}, "step ", h("b", {}, count(now.step)), now.last_step && ` of ${count(now.last_step)}`),
    isStepping(now) && rate !== null &&
      h("span", {}, h("b", {}, speed(rate)), usual ? h("span", { class: "dim" }, ` usually ${speed(usual)}`) : ""),
    now.done_in_s !== null &&
      h("span", {}, "done in ", h("b", {}, exactSpan(now.done_in_s)), h("span", { class: "dim" }, ` ${dayAndTime(now.at + now.done_in_s)}`)),
    now.loss !== null && h("span", { class: typeof now.loss === "string" && "bad" }, "loss ", h("b", {}, short(now.loss))),
    now.saved_s_ago !== null && now.state !== "finished" &&
      h("span", {}, "checkpoint ", h("b", {}, span(now.saved_s_ago)), " ago"));
}

// Where the time since the job's first step went.
function goodput(now) {
  if (now.goodput === null) return null;
  const lost = Object.entries(now.lost).filter(([, part]) => part >= 0.001).map(([why, part]) => `${why} ${percent(part)}`);
  return h("p", { class: "dim" }, "goodput ", h("b", {}, percent(now.goodput)),
    lost.length > 0 && `: ${exactSpan(now.lost_s)} of ${exactSpan(now.wall_s)} lost to ${lost.join(", ")}`);
}

function details(group, now) {
  const isKnown = group.log || group.has_last_words;
  return isKnown && h("button", { onclick: () => showFailure(now.job, group) }, "details");
}

function restartButton(group, now) {
  const query = { job: now.job, group: group.name };
  const question = group.name === "" ? "Restart all workers? They go on from the script's own checkpoint." : `Restart group ${group.name}?`;
  return mayOperate && group.can_restart && h("button", { onclick: () => confirmThen(question, "restart", query) }, "restart");
}

function trouble(group, now) {
  const why = group.why ? `: ${group.why}` : "";
  const next = (location.host && group.next_around_lighthouse?.join(`--lighthouse ${location.host}`)) || group.next;
  return h("div", { class: `trouble ${toneOf(group.state)}` },
    h("p", {}, h("b", {}, `${titleOf(group.name)}: ${group.state}`), marked(` for ${span(now.at - group.since)}${why}`)),
    next && h("p", { class: "dim" }, "Next: ", marked(next)),
    h("p", {}, details(group, now), " ", ["failed", "stalled", "waiting", "restarting"].includes(group.state) && restartButton(group, now)),
    group.stacks && h("pre", { tabindex: 0 }, group.stacks));
}

function row(group, now) {
  const isIn = ["training", "recovering"].includes(group.state);
  return h("tr", {},
    h("td", { "data-name": "group" }, groupName(group.name)),
    h("td", { "data-name": "on" }, group.host),
    h("td", { class: toneOf(group.state) }, group.state),
    h("td", { "data-name": "for" }, span(now.at - group.since)),
    h("td", { "data-name": "step", class: "number" }, group.step === null ? "" : count(group.step)),
    h("td", { "data-name": "restarts", class: "number" },
      group.restarts_max ? `${group.restarts}/${group.restarts_max}` : String(group.restarts || "")),
    h("td", { class: "failure" }, group.failure && `${clock(group.failed_at, now.at)} ${group.failure} `,
      (group.is_well || now.state === "finished") && details(group, now)),
    h("td", { class: "actions" },
      mayOperate && group.has_agent && h("button", { onclick: () => showLog(now.job, group) }, "log"),
      mayOperate && isIn && " ",
      mayOperate && isIn && h("button", {
        onclick: () => confirmThen(`Let group ${group.name} leave at the next step boundary?`, "drain",
          { job: now.job, group: group.name }) }, "drain")));
}

function table(now) {
  const names = ["group", "host", "state", "for", "step", "restarts", "last failure", ""];
  const head = names.map((name) => h("th", { class: ["step", "restarts"].includes(name) && "number" }, name));
  const hidden = now.known - now.groups.length;
  return [
    h("table", {}, h("thead", {}, h("tr", {}, head)), h("tbody", {}, now.groups.map((group) => row(group, now)))),
    hidden > 0 && h("p", { class: "dim" }, `and ${count(hidden)} more, which are not in more trouble than these`)];
}

function excluded(now) {
  return Object.entries(now.excluded_nodes).map(([node, why]) => h("div", { class: "trouble bad" },
    h("p", {}, h("b", {}, `Node ${node}: excluded`), `: ${why} `, mayOperate && h("button", {
      onclick: () => confirmThen(`Let node ${node} join again?`, "admit-node", { job: now.job, node }) }, "admit"))));
}

function lane(group, from, now) {
  const bars = group.turns.map(([at, state], i) => {
    if (["finished", "left"].includes(state)) return null; // nobody misses it
    const until = i + 1 < group.turns.length ? group.turns[i + 1][0] : now;
    const scale = 1000 / Math.max(now - from, 1);
    return h("rect", { class: laneOf(state), x: ((at - from) * scale).toFixed(1), y: 0, height: 10,
      width: Math.max(2, (until - at) * scale).toFixed(1) });
  });
  return [h("span", {}, groupName(group.name)),
    h("svg", { viewBox: "0 0 1000 10", preserveAspectRatio: "none", role: "img",
      "aria-label": `group ${group.name} is ${group.state}` }, bars)];
}

function timeline(now) {
  const groups = now.groups.filter((group) => group.turns.length);
  if (!groups.length) return [];
  const from = Math.min(...groups.map((group) => group.turns[0][0]));
  const legend = [["training", "training"], ["recovering", "copies the state"], ["waiting", "starts or waits"],
    ["detecting", "silent"], ["absent", "absent"]];
  return [
    h("h2", {}, `Timeline: ${span(now.at - from)}`),
    h("div", { class: "lanes" }, groups.map((group) => lane(group, from, now.at))),
    h("p", { class: "legend" }, legend.map(([name, text]) =>
      h("span", {}, h("svg", { viewBox: "0 0 1 1" }, h("rect", { class: name, width: 1, height: 1 })), text)))];
}

// `points`: pairs of seconds ago and a number, oldest first. From `bottom`, or from the lowest.
// `marks`: pairs of seconds ago and what happened then.
function chart(title, points, told, bottom, marks = []) {
  if (points.length < 3) return [];
  const [oldest, numbers] = [points[0][0], points.map(([, number]) => number)];
  const [low, high] = [bottom ?? Math.min(...numbers), Math.max(...numbers)];
  const path = points.map(([ago, number], i) =>
    `${i ? "L" : "M"}${(1000 * (1 - ago / oldest)).toFixed(1)} ${(98 - 94 * ((number - low) / (high - low || 1))).toFixed(1)}`);
  const shown = marks.filter(([ago]) => ago <= oldest);
  return h("div", { class: "chart" },
    h("h2", {}, title),
    h("p", {}, h("span", {}, `${told(low)} to ${told(high)}`)),
    h("svg", { viewBox: "0 0 1000 100", preserveAspectRatio: "none", role: "img", "aria-label": `${title} over time` },
      h("path", { d: path.join("") }),
      shown.map(([ago, text]) => h("path", { class: "mark", d: `M${(1000 * (1 - ago / oldest)).toFixed(1)} 0V100` }, h("title", {}, text)))),
    h("p", {}, h("span", {}, `${span(oldest)} ago`), shown.length > 0 && h("span", { class: "bad" }, "┆ a failure"), h("span", {}, "now")));
}

function charts(now) {
  const losses = now.history.filter(([, , loss]) => typeof loss === "number").map(([ago, , loss]) => [ago, loss]);
  const failures = now.incidents.map(({ at, text }) => [Math.max(0, now.at - at), text]);
  return h("div", { class: "charts" }, chart("Speed", now.history, speed, 0, failures), chart("Loss", losses, short));
}

function incidents(now) {
  if (!now.incidents.length) return h("p", { class: "dim" }, `No group has failed since ${clock(now.incidents_since, now.at)}.`);
  return h("ol", { class: "incidents" }, now.incidents.map(({ at, text, log }) =>
    h("li", {}, h("time", {}, clock(at, now.at)), h("span", {}, text, log && h("small", {}, ` Log: ${log}`)))));
}

function showJob(now) {
  if (now === null) {
    document.title = `${job}: not here`;
    show(h("h1", {}, "No such job"), h("p", {}, `Nobody has connected for the job ${job} yet. This page waits for it.`));
    return;
  }
  document.title = `${now.state === "training" ? `${now.training}/${now.wanted}` : now.state} · ${now.script.split(" ")[0] || now.job}`;
  const inTrouble = now.groups.filter((group) => !group.is_well);
  const stop = () => confirmThen("Let every group leave at the next step boundary? The job ends.", "stop", { job });
  show(
    headline(now),
    now.script && h("p", { class: "dim" }, h("code", {}, now.script), `, started ${dayAndTime(now.started_at)}`),
    reasonOf(now) && h("p", { class: isStepping(now) ? "busy" : toneOfJob(now) }, marked(reasonOf(now))),
    now.save_failure && now.state !== "finished" &&
      h("p", { class: "bad" }, `The latest checkpoint was not written: ${now.save_failure}`),
    goodput(now),
    now.slow.slice(0, 5).map(({ group, why: how }) => h("p", { class: "busy" }, `Group ${group} is slow: ${how}`)),
    now.state !== "finished" && inTrouble.slice(0, 5).map((group) => trouble(group, now)),
    table(now),
    excluded(now),
    h("h2", {}, "What happened"), incidents(now),
    timeline(now), charts(now),
    mayOperate && (now.training > 0 || now.groups.some((group) => group.has_agent)) && h("p", {}, h("button", { onclick: stop }, "stop the job")));
}

function showJobs({ jobs, count: total }) {
  document.title = "Everstep";
  if (!jobs.length) {
    show(h("h1", {}, "No job yet"), h("p", {}, "Nobody has connected to this lighthouse. Start a job with ",
      h("code", {}, `everstep run --lighthouse ${location.host} …`), "; this page shows it then."));
    return;
  }
  const head = ["job", "started", "state", "groups", "step", "speed", "goodput", "lost", ""].map((name) => h("th", {}, name));
  show(h("h1", {}, total === 1 ? "1 job" : `${count(total)} jobs`),
    h("table", {}, h("thead", {}, h("tr", {}, head)), h("tbody", {}, jobs.map((now) => h("tr", {},
      h("td", { class: "job" }, h("a", { href: `/jobs/${encodeURIComponent(now.job)}` }, now.job), now.script && h("div", { class: "dim" }, now.script)),
      h("td", { "data-name": "started" }, now.started_at ? dayAndTime(now.started_at) : ""),
      h("td", { class: toneOfJob(now) }, now.headline),
      h("td", { "data-name": "groups" }, now.wanted && !now.ending ? `${now.training} of ${now.wanted}` : ""),
      h("td", { "data-name": "step" }, count(now.step)),
      h("td", {}, isStepping(now) && now.steps_per_s !== null ? speed(now.steps_per_s) : ""),
      h("td", { "data-name": "goodput" }, now.goodput === null ? "" : percent(now.goodput)),
      h("td", { "data-name": "lost" }, now.goodput === null ? "" : exactSpan(now.lost_s)),
      h("td", { class: "job" }, reasonOf(now)))))));
}

// ---- dialogs

function open(...children) {
  dialog.replaceChildren(...children);
  if (!dialog.open) dialog.showModal();
}

const closing = (text = "close") => h("button", { onclick: () => dialog.close() }, text);

async function readLog(query) {
  return (await ask(`/api/v1/log?${new URLSearchParams(query)}`)).text();
}

async function showLog(jobId, group) {
  const text = await readLog({ job: jobId, group: group.name, now: 1 });
  open(h("b", {}, `${titleOf(group.name)} has written last`), h("pre", { tabindex: 0 }, text),
    h("button", { onclick: () => showLog(jobId, group) }, "again"), " ", closing());
  const shown = dialog.querySelector("pre");
  shown.scrollTop = shown.scrollHeight;
}

async function showFailure(jobId, group) {
  const text = report ? report.words[group.name] : await readLog({ job: jobId, group: group.name });
  open(h("b", {}, `Group ${group.name}: ${group.failure}`),
    h("pre", { tabindex: 0 }, text || "It left no last words here."),
    group.log && h("p", {}, "All of it: ", h("code", {}, `${group.host}:${group.log}`)), closing());
}

function confirmThen(question, verb, query) {
  const go = async () => {
    const answer = await ask(`/api/v1/${verb}?${new URLSearchParams(query)}`, { method: "POST" });
    open(h("p", {}, await answer.text()), closing());
  };
  open(h("p", {}, question), h("button", { onclick: go }, verb), " ", closing("cancel"));
}

function askForKey() {
  const wasWrong = sessionStorage.getItem("key") !== null;
  sessionStorage.removeItem("key");
  const input = h("input", { type: "password", autocomplete: "off", "aria-label": "key", size: 40 });
  const form = h("form", {}, input, " ", h("button", {}, "open"));
  form.onsubmit = (event) => {
    event.preventDefault();
    sessionStorage.setItem("key", input.value.trim());
    main.replaceChildren();
    watch();
  };
  main.replaceChildren(h("h1", {}, "This lighthouse has a job token"),
    wasWrong ? h("p", { class: "bad" }, "The key is not one of this lighthouse.") : "",
    h("p", {}, "Run ", h("code", {}, "everstep page"), " where the token is, and open the address that it prints. ",
      "Or give the key of that address here:"), form);
  input.focus();
}

// ---- the lighthouse. The key travels in a header, never by itself: other sites cannot use it.

function ask(path, options = {}) {
  const key = sessionStorage.getItem("key");
  return fetch(path, { ...options, headers: key ? { Authorization: `Bearer ${key}` } : {} });
}

function hear(message) {
  const kind = /^event: (.*)$/m.exec(message)?.[1];
  const data = /^data: (.*)$/m.exec(message)?.[1];
  if (data === undefined) return;
  const value = JSON.parse(data);
  newsAt = Date.now();
  doors = value?.doors ?? doors;
  if (kind === "access") mayOperate = value.may_operate;
  else if (job) showJob(value);
  else showJobs(value);
}

async function watch() {
  for (;;) {
    try {
      const answer = await ask(`/api/v1/watch?${new URLSearchParams(job ? { job } : {})}`);
      if (answer.status === 401) return askForKey();
      if (!answer.ok) throw new Error(await answer.text());
      const reader = answer.body.pipeThrough(new TextDecoderStream()).getReader();
      for (let text = "", part = await reader.read(); !part.done; part = await reader.read()) {
        const messages = (text + part.value).split("\n\n");
        text = messages.pop();
        messages.forEach(hear);
      }
    } catch (error) {
      console.warn(error);
    }
    await new Promise((resolve) => setTimeout(resolve, 1000));
  }
}

function sayHowFresh() {
  const silence = (Date.now() - newsAt) / 1000;
  const isAway = newsAt > 0 && silence > 5;
  const link = document.getElementById("link");
  link.className = isAway ? "bad" : "";
  link.textContent = isAway ? `the lighthouse has not answered for ${span(silence)}; what you see is as old` : "";
  // The key goes along only if the reader follows a link.
  const key = sessionStorage.getItem("key");
  const place = location.pathname + (key ? `#key=${encodeURIComponent(key)}` : "");
  for (const door of isAway ? doors.filter((each) => each !== location.host) : [])
    link.append("; try ", h("a", { href: `//${door}${place}` }, door));
}

const given = /^#key=(.+)$/.exec(location.hash);
if (given) {
  sessionStorage.setItem("key", decodeURIComponent(given[1]));
  history.replaceState(null, "", location.pathname);
}
document.getElementById("job").textContent = job;
if (report) {
  showJob(report.summary);
  document.getElementById("link").textContent = `as of ${new Date(report.summary.at * 1000).toLocaleString()}`;
} else {
  setInterval(sayHowFresh, 1000);
  watch();
}
