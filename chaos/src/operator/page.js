/* The report of an operator test. page.rs builds DATA. */
const RESULT_CLASSES = { failed: "fail", unconfirmed: "vacuous", invalid: "vacuous", "not hit": "none", passed: "pass" };
const CALL_TONES = { read: "read", write: "write", rejected: "warn", fault: "bad" };
/* With more resources than this, those that were only read share a lane. */
const MAX_SEPARATE_LANES = 12;

const casesWith = result => DATA.cases.filter(c => c.result === result);
const list = lines => lines.length ? el("ul", { class: "lines" }, lines.map(line => el("li", {}, line))) : null;
const section = (title, ...content) => put(main, {}, [el("h2", {}, title), content]);
// eslint-disable-next-line no-control-regex
const withoutColors = text => text.replace(/\x1b\[[0-9;]*m/g, "");
const folded = (title, lines) => lines.some(Boolean) ? el("details", {}, el("summary", {}, title), el("pre", {}, withoutColors(lines.join("\n")))) : null;

function verdict() {
  const [tone, headline] = {
    pass: ["pass", `The operator passed ${count(casesWith("passed").length, "run")} with faults`],
    violation: ["fail", `The operator failed in ${count(casesWith("failed").length, "run")}`],
    vacuous: ["vacuous", "Not passed: the test proves too little"],
    invalid: ["incomplete", "Not passed: the test is invalid"],
  }[DATA.verdict];
  const results = [...Object.keys(RESULT_CLASSES).map(result => [casesWith(result).length, result]), [DATA.notTried, "not tried"]].filter(([n]) => n);
  const exits = DATA.cases.filter(c => c.exit).length;
  const duration = DATA.seconds < 120 ? time(DATA.seconds * 1000) : `${(DATA.seconds / 60).toFixed(1)} min`;
  document.title = `${headline} – Kontiki chaos`;
  main.append(el("header", { class: "verdict " + tone }, el("h1", {}, headline), list(DATA.reasons),
    results.length ? el("p", {}, `Runs: ${results.map(([n, result]) => `${number(n)} ${result}`).join(", ")}.`) : null,
    exits ? el("p", {}, `The operator exited in ${count(exits, "run")}, and was restarted.`) : null,
    el("p", { class: "dim" }, `${count(DATA.runs, "cluster")} in ${duration}, including confirmations and runs without faults`)));
}

/* Returns a label and the marks for each lane. A label has the API group only if it is ambiguous without. */
function callLanes(calls) {
  const all = Object.entries(calls), short = resource => resource.replace(/\.[^/]*/, "");
  const lanes = all.map(([resource, marks]) => [all.some(([other]) => other !== resource && short(other) === short(resource)) ? resource : short(resource), marks]);
  const readOnly = lanes.filter(([, marks]) => marks.every(mark => mark.kind === "read"));
  if (lanes.length <= MAX_SEPARATE_LANES || readOnly.length < 2) return lanes;
  return [...lanes.filter(lane => !readOnly.includes(lane)), [`${readOnly.length} resources, only read`, readOnly.flatMap(([, marks]) => marks)]];
}

/* Calls that follow each other closely overlap, so the more notable kinds are drawn last. */
function callSpans(marks) {
  return Object.entries(CALL_TONES).flatMap(([kind, tone]) => marks.filter(mark => mark.kind === kind).map(mark =>
    ({ ...mark, tone, minWidth: 4, title: mark.count > 1 ? `${count(mark.count, "call")}, such as ${mark.text}` : mark.text })));
}

function runTimeline(run) {
  const [steps, up, faults] = [run.steps, run.up, run.faults].map(spans => spans.map(span => ({ ...span, to: span.to ?? run.length })));
  const down = [0, ...up.map(span => span.to)].map((from, i) => ({ from, to: up[i]?.from ?? run.truncatedAt ?? run.length })).filter(span => span.from < span.to);
  const state = (spans, tone, word) => spans.map(span => ({ ...span, tone, title: "operator " + word, labels: [word] }));
  const lanes = [
    ["steps", steps.map((step, i) => ({ ...step, tone: i % 2 ? "learner" : "follower", title: step.name, labels: [step.name, step.name.split(" (")[0]] }))],
    ["operator", [...state(up, "leader", "up"), ...state(down, "down", "down")]],
    ...callLanes(run.calls).map(([label, marks]) => [label, callSpans(marks)]),
  ];
  const { node, draw } = createTimeline({
    length: run.length,
    labelWidth: 200,
    faults: faults.map(f => ({ ...f, tip: `${f.name}, ${period(f.from, f.to)}` })),
    legend: [["leader", "up"], ["down", "down"], ["read", "read"], ["write", "write"], ["warn", "rejected"], ["bad", "fault"]],
    drawRows(canvas, y) {
      const maxChars = Math.floor((canvas.LEFT - 6) / wordWidth("x"));
      for (const [label, spans] of lanes) {
        canvas.name(y + 12, label.length > maxChars ? label.slice(0, maxChars - 1) + "…" : label);
        spans.forEach(span => drawSpan(canvas, y, span));
        y += 22;
      }
      return y;
    },
  });
  const note = run.truncatedAt === null ? null : el("p", { class: "dim" }, `The timeline lacks some steps, restarts or faults after ${clock(run.truncatedAt)}.`);
  return { node: el("div", {}, node, note), draw };
}

/* Appends a finding to the page. Only the first one is open. */
function finding(f, index) {
  const { name, result } = DATA.cases[f.case], details = f.details;
  const timeline = details?.timeline.length ? runTimeline(details.timeline) : null;
  const box = el("details", { class: "example " + RESULT_CLASSES[result] },
    el("summary", {}, el("span", { class: "tag" }, result), ` ${name} – ${f.summary}`),
    el("p", {}, el("b", {}, `After ${f.step}:`)), list(details?.symptoms ?? [f.summary]),
    el("p", {}, el("b", {}, "Faults:"), f.faults.length ? "" : " none"), list(f.faults), f.notes.map(note => el("p", { class: "dim" }, note)),
    el("p", {}, el("b", {}, "To reproduce:")), el("pre", {}, f.reproduce), timeline?.node,
    details ? [folded("The operator's calls in this step", details.calls), folded("The end of its log", details.log)] :
      el("p", { class: "dim" }, "Only the first findings are shown in full. report.json has all symptoms and logs. For the timeline, run the command with --out."));
  box.addEventListener("toggle", () => timeline?.draw());
  main.append(box);
  box.open = index === 0;
  return box;
}

function runs(boxes) {
  const row = c => {
    const box = boxes.get(c), [exit, ...log] = c.exit?.trimEnd().split("\n") ?? [];
    return el("tr", { class: RESULT_CLASSES[c.result] }, el("td", { class: "tag" }, c.result), el("td", { class: "mono" }, c.name),
      el("td", { class: "dim" }, box ? el("button", { onclick: () => { box.open = true; box.scrollIntoView(); } }, "show the finding") : null, folded(exit, log) ?? exit, folded("the error", c.error?.split("\n") ?? [])),
      el("td", { class: "num" }, time(c.seconds * 1000)));
  };
  section("Runs", el("table", {}, head([["result"], ["faults"], [""], ["duration", "num"]]), Object.keys(RESULT_CLASSES).flatMap(casesWith).map(row)));
}

verdict();
if (DATA.warnings.length) section("Warnings", list(DATA.warnings));
if (DATA.findings.length) section("Findings");
const findingBoxes = new Map(DATA.findings.map((f, index) => [DATA.cases[f.case], finding(f, index)]));
if (DATA.steps.length) section("Steps", list(DATA.steps));
if (DATA.timeline.length) {
  const timeline = runTimeline(DATA.timeline);
  section("A run without faults", timeline.node);
  timeline.draw();
}
if (DATA.random.length) section("Not compared", el("p", {}, "These differ between two runs without faults:"), list(DATA.random));
if (DATA.cases.length) runs(findingBoxes);
