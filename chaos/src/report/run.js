/* The report of a run in simulation or with real processes. DATA is `ReportData`. */
const injected = DATA.faults.filter(f => f.outcome === "installed");
const member = n => DATA.members[n] ? DATA.members[n].name : "member " + n;
const targets = f => [...f.members.map(member), ...f.targets].join(", ");
const applicationOnly = DATA.lanes.length > 0 && DATA.total === 0;
const failed = DATA.checks.filter(c => c.verdict === "fail");
const examples = failed.flatMap(c => c.violations);

/* The summary: what ran, the verdict, and the command that reproduces it. */
function verdict() {
  const h = DATA.header, simulated = h.world === "sim";
  const rules = [...new Set(examples.map(v => v.rule))];
  const broken = rules.filter(rule => rule !== "command");
  const failure = [DATA.command_exit_code ? `The command failed with exit code ${DATA.command_exit_code}` : "", broken.length ? "Violated: " + broken.slice(0, 4).join(", ") + (broken.length > 4 ? " …" : "") : ""];
  const of = name => DATA.checks.filter(c => c.verdict === name).length;
  const passed = `${count(of("pass"), "check")} passed` + (of("vacuous") ? `, ${of("vacuous")} not exercised` : "");
  const headline = { pass: h.baseline ? "Baseline passed: no faults were requested" : passed, fail: failure.filter(Boolean).join(". "), incomplete: DATA.ended ? "Not passed: the run proves too little" : "Not passed: the run did not finish" }[DATA.verdict];
  const tally = kind => [kind, injected.filter(f => f.name === kind).length];
  const kinds = applicationOnly ? [...new Set(injected.map(f => f.name))].map(tally) : DATA.costs.slice(1);
  const injections = kinds.reduce((sum, [, n]) => sum + Number(n), 0);
  const faults = kinds.map(([kind, n]) => n > 1 ? `${n} × ${kind}` : kind);
  const lanes = group => count(DATA.lanes.filter(lane => lane.group === group).length, group);
  const story = (applicationOnly ? `${lanes("node")} ran ${lanes("pod")}, checked by ${lanes("probe")}` :
    `${count(DATA.members.length, simulated ? "simulated member" : "member")} served ${count(DATA.clients, "client")}`) + `${applicationOnly ? "," : ""} for ${time(DATA.length)}` +
    (injected.length ? `, with ${count(injections, "fault")} injected: ${faults.join(", ")}.` : ", without any fault.");
  const checks = [[of("pass"), "passed"], [of("fail"), "failed"], [of("vacuous"), "not exercised"], [of("none"), "not run"]];
  const lost = DATA.ops.length ? (DATA.outcomes.unknown || 0) + (DATA.outcomes.refused || 0) : 0;
  const facts = [["plan", h.plan], ["seed", h.seed], ["version", h.commit], ["mutant", h.mutant]].filter(([, value]) => value !== "").map(([name, value]) => `${name} ${value}`);
  document.title = `${headline} – Kontiki chaos`;
  main.append(el("header", { class: "verdict " + DATA.verdict }, el("h1", {}, headline),
    examples.length && examples[0].demands ? el("p", {}, el("b", {}, "Violated property: "), examples[0].demands, ".") : null, el("p", {}, story),
    applicationOnly ? null : el("p", {}, `${count(DATA.total, "operation")}, ${number(lost)} of them rejected or timed out. Of ${DATA.checks.length} checks `, checks.filter(([n]) => n).map(([n, what]) => `${n} ${what}`).join(", "), "."),
    DATA.incomplete.length ? el("ul", {}, DATA.incomplete.slice(0, 20).map(reason => el("li", {}, reason))) : null,
    el("p", { class: "dim" }, facts.join(" · ")), h.replay ? el("pre", {}, h.replay) : null));
}

const timeline = createTimeline({
  length: DATA.length,
  labelWidth: DATA.lanes.length ? 170 : 88,
  faults: injected.map(f => ({ ...f, tip: `${f.name} ${targets(f)}, ${period(f.from, f.to)}\n${f.detail}` })),
  violations: examples.slice(0, 40).map(v => v.ops.length ? v.ops[0].ret : v.times[0]),
  legend: applicationOnly ? [["leader", "up"], ["candidate", "starting, terminating or cordoned"], ["down", "down"], ["bad", "fault"]] :
    [["leader", "leader"], ["follower", "follower"], ["learner", "learner"], ["down", "down"], ["read", "read"], ["write", "write"], ["warn", "rejected"], ["bad", "fault or timeout"]],
  drawRows(canvas, top) {
    const y = drawLanes(canvas, drawMembers(canvas, top));
    return applicationOnly ? y : drawRate(canvas, drawOps(canvas, y + 10) + 10);
  },
});

function drawMembers(canvas, y) {
  DATA.members.forEach(m => {
    canvas.name(y + 12, m.name);
    m.spans.forEach(([from, to, role, term]) => drawSpan(canvas, y, { from, to, tone: role, opacity: role === "follower" ? .45 : 1,
      title: `${m.name}: ${role}, term ${term}`, labels: { leader: [`leader in term ${term}`, String(term)], down: ["down"] }[role] }));
    y += 20;
  });
  return y;
}

/* A lane for each probe, node and pod. A line below a lane marks the faults that hit it. */
function drawLanes(canvas, y) {
  const { parts, name, x, seen, LEFT } = canvas;
  const tones = { up: "leader", degraded: "candidate", down: "down" }, room = Math.floor((LEFT - 6) / 6.3);
  const shown = DATA.lanes.filter(lane => lane.spans.some(([a, b]) => seen(a, b))).slice(0, 120);
  shown.forEach((lane, i) => {
    if (lane.group !== shown[i - 1]?.group) y += 10;
    const label = lane.group === "probe" ? "probe " + lane.name : lane.name;
    name(y + 12, label.length > room ? "…" + label.slice(1 - room) : label);
    lane.spans.forEach(([from, to, state, detail]) =>
      drawSpan(canvas, y, { from, to, tone: tones[state], title: `${label}: ${detail}`, labels: [detail, detail.split(/:| on /)[0]] }));
    injected.filter(f => lane.group !== "probe" && f.targets.includes(lane.name.split("/").pop()) && seen(f.from, f.to)).forEach(f =>
      parts.push(svg("rect", { x: x(f.from), y: y + 17, width: Math.max(x(f.to) - x(f.from), 3), height: 3, fill: color("bad") }, tip(f.name))));
    y += 22;
  });
  return y;
}

/* A point for each operation: its completion time and its latency. */
function drawOps({ parts, name, x, seen, LEFT, RIGHT }, top) {
  const height = 190, shown = DATA.ops.filter(o => seen(o[0], o[1])), least = .05, most = Math.max(10, ...shown.map(o => o[1] - o[0]));
  const y = took => top + height - Math.log(Math.max(took, least) / least) / Math.log(most / least) * (height - 20);
  for (let took = .1; took <= most; took *= 10) {
    name(y(took) + 4, time(took).replace(/\.0+ /, " "));
    parts.push(svg("path", { d: `M${LEFT} ${y(took)}H${RIGHT}`, stroke: color("line"), "stroke-width": .6 }));
  }
  const path = { r: "", w: "", no: "", "?": "" };
  shown.forEach(([call, ret, , kind, outcome]) => {
    const px = x(ret).toFixed(1), py = y(ret - call).toFixed(1);
    if (outcome === "ok") path[kind] += `M${px} ${py}h2v2h-2z`; else path[outcome] += `M${px - 3} ${py - 3}l6 6m-6 0l6-6`;
  });
  parts.push(svg("path", { d: path.r, fill: color("read"), "fill-opacity": .7 }), svg("path", { d: path.w, fill: color("write"), "fill-opacity": .7 }),
    svg("path", { d: path.no, stroke: color("warn"), fill: "none" }), svg("path", { d: path["?"], stroke: color("bad"), fill: "none" }));
  let free = LEFT;
  injected.filter(f => f.gap && seen(...f.gap)).sort((a, b) => a.gap[0] - b.gap[0]).forEach(f => {
    const [a, b] = f.gap.map(x), words = "no write for " + time(f.gap[1] - f.gap[0]), width = wordWidth(words);
    if (b - a < 12) return;
    parts.push(svg("path", { d: `M${a} ${top + 18}v-5H${b}v5`, fill: "none", stroke: color("bad"), "stroke-width": 1.5 }));
    const from = Math.max(LEFT, Math.min((a + b - width) / 2, RIGHT - width));
    if (from < free) return;
    parts.push(svg("text", { x: from, y: top + 9, style: `fill:${color("bad")}` }, words));
    free = from + width + 8;
  });
  return top + height;
}

/* Responses per second. */
function drawRate({ parts, name, x, seen }, top) {
  const height = 56, most = Math.max(1, ...DATA.rate.map(r => r[1] + r[2])), slice = DATA.rate.length > 1 ? DATA.rate[1][0] - DATA.rate[0][0] : 1;
  name(top + 10, number(Math.round(most / slice * 1000)) + "/s");
  DATA.rate.filter(r => seen(r[0], r[0] + slice)).forEach(([t, ok, bad, p99]) => {
    const left = x(t), width = Math.max(x(t + slice) - left - .5, .5), good = ok / most * height, poor = bad / most * height;
    parts.push(svg("rect", { x: left, y: top + height - good, width, height: good, fill: color("ok"), "fill-opacity": .6 }, tip(`${clock(t)}: ${ok} succeeded, ${bad} failed; p99 ${time(p99)}`)));
    if (bad) parts.push(svg("rect", { x: left, y: top + height - good - poor, width, height: poor, fill: color("bad") }));
  });
  return top + height;
}

/* The operations of a counterexample in order of time, as bars from request to response. */
function drawExample(v) {
  if (!v.ops.length) return null;
  const ops = v.ops.map((op, i) => ({ ...op, offending: i === 0 })).sort((a, b) => a.call - b.call);
  const from = Math.min(...ops.map(o => o.call)), to = Math.max(...ops.map(o => o.ret)), pad = Math.max((to - from) * .04, .001);
  const W = Math.max(280, main.clientWidth - 76), x = t => 2 + (t - from + pad) / (to - from + 2 * pad) * (W - 4), room = Math.floor(W / 6.3);
  const parts = [], lines = words => { const all = []; let line = ""; words.split(" ").forEach(word => { if (line && (line + " " + word).length > room) { all.push(line); line = word; } else line = line ? line + " " + word : word; }); return [...all, line].slice(0, 4); };
  let y = 4;
  ops.forEach(op => {
    const who = `client ${op.client} at ${member(op.member)}, ${clock(op.call)} to ${clock(op.ret)}`, tone = op.offending ? "bad" : "read";
    [...lines(who + (op.offending ? " – violation" : "")), ...lines(op.ask), ...lines("→ " + op.answer)].forEach((line, i) => { y += 15; parts.push(svg("text", { x: 2, y, style: op.offending && i === 0 ? `fill:${color("bad")};font-weight:600` : "", class: i === 0 && !op.offending ? "dim" : "" }, line)); });
    parts.push(svg("rect", { x: x(op.call), y: y + 6, width: Math.max(x(op.ret) - x(op.call), 4), height: 12, rx: 2, fill: color(tone), "fill-opacity": op.answered ? .85 : .3, stroke: color(tone), "stroke-dasharray": op.answered ? "" : "4 3" }));
    y += 28;
  });
  const edges = ops.flatMap(op => [op.call, op.ret]).map(t => svg("path", { d: `M${x(t)} 0V${y}`, stroke: color("line"), "stroke-dasharray": "2 3" }));
  return svg("svg", { viewBox: `0 0 ${W} ${y}`, height: y }, edges, parts);
}

function example(v) {
  const moments = [...v.times, ...v.ops.flatMap(op => [op.call, op.ret])], first = Math.min(...moments), last = Math.max(...moments), around = Math.max((last - first) * .5, 20);
  const look = moments.length ? el("button", { onclick: () => { timeline.zoom(first - around, last + around); timeline.node.scrollIntoView({ behavior: "smooth", block: "center" }); } }, "show in the timeline") : null;
  return el("div", { class: "example" }, el("p", {}, el("span", { class: "rule" }, v.rule), v.demands ? [" – expected: ", v.demands, "."] : null), drawExample(v),
    el("pre", {}, v.detail), v.state.map(line => el("pre", {}, line)), v.revisions.length ? el("p", { class: "dim" }, "revisions ", v.revisions.join(", ")) : null, look);
}

/* Shows one counterexample for each rule first, because the others are usually similar. */
function happened() {
  if (!examples.length) return;
  const firsts = examples.filter((v, i) => examples.findIndex(w => w.rule === v.rule) === i).sort((a, b) => b.ops.length - a.ops.length), rest = examples.filter(v => !firsts.includes(v));
  main.append(el("h2", {}, "Violations"), example(firsts[0]));
  const more = (all, words) => {
    if (!all.length) return;
    const box = el("details", {}, el("summary", {}, words));
    box.addEventListener("toggle", () => { if (box.children.length === 1) box.append(...all.slice(0, 50).map(example)); });
    main.append(box);
  };
  more(firsts.slice(1), count(firsts.length - 1, "other rule") + " violated in the same run");
  more(rest, count(rest.length, "more counterexample") + " of these rules");
}

/* A chart for each resource, with a curve for each machine. A dot marks the start of a process. */
const usage = el("div", {});

function drawUsage() {
  const machines = [...new Set(DATA.usage.flatMap(chart => chart.curves.map(curve => curve.machine)))];
  const tone = machine => color("c" + machines.indexOf(machine) % 7);
  const W = Math.max(300, usage.clientWidth - 22), LEFT = 62, TOP = 24, BOTTOM = 170, x = t => LEFT + t / DATA.length * (W - 6 - LEFT);
  const draw = chart => {
    const unit = chart.is_in_bytes ? 2 ** 20 : 1, most = chart.curves.flatMap(curve => curve.incarnations.flat()).reduce((most, [, value]) => Math.max(most, value / unit), 1);
    const y = value => BOTTOM - value / most * (BOTTOM - TOP), half = x(chart.second_half);
    const rows = ticks(0, most, 5).map(value => [svg("path", { d: `M${LEFT} ${y(value)}H${W - 6}`, stroke: color("line"), "stroke-width": .6 }),
      svg("text", { x: LEFT - 6, y: y(value) + 4, "text-anchor": "end", class: "dim" }, number(value) + (unit > 1 ? " MiB" : ""))]);
    const minutes = ticks(0, DATA.length / 60000, W / 110).map(t => svg("text", { x: x(t * 60000), y: BOTTOM + 16, "text-anchor": "middle", class: "dim" }, `${+t.toFixed(1)} min`));
    const curves = chart.curves.map(({ machine, incarnations }) => incarnations.map(points => [
      svg("polyline", { points: points.map(([t, value]) => `${x(t).toFixed(1)},${y(value / unit).toFixed(1)}`).join(" "), fill: "none", stroke: tone(machine), "stroke-width": 1.3 }, tip(machine)),
      svg("circle", { cx: x(points[0][0]), cy: y(points[0][1] / unit), r: 3, fill: tone(machine) }, tip(`${machine} started`))]));
    return svg("svg", { viewBox: `0 0 ${W} ${BOTTOM + 28}`, height: BOTTOM + 28 }, svg("rect", { x: half, y: TOP, width: W - 6 - half, height: BOTTOM - TOP, fill: color("soft") }),
      svg("text", { x: 0, y: 12, style: "font-weight:600;font-size:13px" }, chart.resource), rows, minutes, curves);
  };
  usage.replaceChildren(el("div", { class: "bar" }, machines.map(machine => el("span", {}, el("i", { style: `background:${tone(machine)}` }), machine)),
    el("span", {}, "● start of a process"), el("span", {}, "nothing may grow in the shaded half")), el("div", { class: "panel" }, DATA.usage.map(draw)));
}

function checks() {
  const word = { pass: "passed", fail: "failed", vacuous: "not exercised", none: "not run" };
  const row = c => el("tr", { class: c.verdict }, el("td", { class: "tag" }, word[c.verdict]), el("td", { class: "name" }, c.name), el("td", {}, c.predicate),
    el("td", { class: "dim" }, Object.entries(c.counts).filter(([, n]) => n).map(([key, n]) => `${number(n)} ${key}`).join(", "), c.why ? el("div", {}, c.why) : null));
  const table = all => el("table", { class: "checks" }, el("tr", {}, ["", "check", "property", "evidence"].map(words => el("th", {}, words))), all.map(row));
  const judged = DATA.checks.filter(c => c.verdict === "pass" || c.verdict === "fail").sort((a, b) => (b.verdict === "fail") - (a.verdict === "fail")), others = DATA.checks.filter(c => !judged.includes(c));
  main.append(el("h2", {}, "Checks"), table(judged));
  if (others.length) main.append(el("details", {}, el("summary", {}, count(others.length, "check") + " not exercised or not run"), table(others)));
}

function faults() {
  if (!DATA.faults.length) return;
  const [headings, ...kinds] = DATA.costs;
  const cost = kinds.map(cells => el("tr", {}, cells.map((cell, i) => el("td", { class: i ? "num" : "name" }, cell))));
  main.append(el("h2", {}, applicationOnly ? "Faults" : "Impact of each fault"), applicationOnly ? "" : el("table", {}, head(headings.map((word, i) => [word, i ? "right" : ""])), cost));
  const all = DATA.faults.slice(0, 500).map(f => el("tr", {}, el("td", { class: "num" }, clock(f.from)), el("td", { class: "num" }, time(f.to - f.from)), el("td", { class: "name" }, f.name), el("td", {}, targets(f)),
    el("td", { class: "wide dim" }, f.outcome === "installed" ? "" : f.outcome + ": ", f.detail), el("td", { class: "num" }, f.gap && !applicationOnly ? time(f.gap[1] - f.gap[0]) : "")));
  main.append(el("details", applicationOnly ? { open: "" } : {}, el("summary", {}, "Every fault, with the proof that it took effect"), el("table", {}, head([["start", "num"], ["duration", "num"], ["fault"], ["target"], ["proof", "wide"], [applicationOnly ? "" : "without a write", "num"]]), all)));
}

verdict();
happened();
if (DATA.usage) { main.append(el("h2", {}, "Resource use"), usage); drawUsage(); onResize(drawUsage); }
main.append(el("h2", {}, "Timeline"), timeline.node);
timeline.draw();
faults();
checks();
if (!applicationOnly) main.append(el("details", {}, el("summary", {}, "Operations by outcome"), el("table", {}, Object.entries(DATA.outcomes).map(([what, n]) => el("tr", {}, el("td", {}, what), el("td", { class: "num" }, number(n)))))));
