// The timeline of elections, node failures, experiments and changes, and the slider that selects a time.

const TIMELINE_CHANGES = 2000, MARKS_PER_LANE = 200;
const LANES = ["Elections", "Nodes", "Experiments", "Changes"];
const FAILURE_TAINTS = { "node.kubernetes.io/unreachable": "unreachable", "node.kubernetes.io/not-ready": "not ready" };

// The entries that have been read, newest first, for one namespace and length of the timeline.
let timeline = {};

function failureOf(node) {
  const isSuspected = node?.status?.conditions?.some(({ type, status }) => type === "kontiki.dev/Suspected" && status !== "False");
  return (node?.spec.taints ?? []).map(taint => FAILURE_TAINTS[taint.key]).find(Boolean) ?? (isSuspected ? "suspected" : undefined);
}

function nodeEntry(change) {
  const before = failureOf(change.before), after = failureOf(change.after);
  // Every node is not ready while it joins.
  if (change.type !== "MODIFIED" || before === after || (before === "not ready" && !after)) return [];
  const text = after ? `became ${after}` : "is reachable again";
  return [{ ...change, before: null, after: null, lane: "Nodes", text, className: after ? "bad" : "good" }];
}

function experimentEntry(change) {
  const phase = change.after?.status?.phase;
  if (!phase || phase === change.before?.status?.phase || ["Pending", "Recovering"].includes(phase)) return [];
  const text = phase === "Running" ? "started a run" : `finished a run: ${phase}`;
  return [{ ...change, before: null, after: null, lane: "Experiments", text, className: { Running: "", Passed: "good" }[phase] ?? "bad" }];
}

function changeEntry(change) {
  const lane = change.group === "chaos.kontiki.dev" ? "Experiments" : "Changes";
  return [{ ...change, lane, text: `${verbOf(change)} by ${change.controller || change.user || "an unknown user"}`, className: change.beginsDeletion ? "bad" : "" }];
}

// Reads the changes that are newer than those in the log of a path.
async function extend(logs, path, query, toEntries) {
  const log = logs[path] ??= { entries: [], revision: 0 };
  const page = await request(path, { ...query, afterRevision: log.revision, limit: TIMELINE_CHANGES });
  const entries = page.items.flatMap(toEntries).map(entry => ({ ...entry, ms: Date.parse(entry.time) }));
  const all = page.metadata.continue ? entries : entries.concat(log.entries);
  log.isTruncated ||= Boolean(page.metadata.continue) || all.length > TIMELINE_CHANGES;
  Object.assign(log, { entries: all.slice(0, TIMELINE_CHANGES), revision: page.items[0]?.revision ?? log.revision });
  return page;
}

async function readTimeline(elections) {
  const namespace = selectedNamespace(), length = $("window").value * 1e3;
  if (timeline.namespace !== namespace || timeline.length !== length) {
    const { now } = await request("/history", { limit: 1, continue: 1 });
    timeline = { namespace, length, since: isoTime(Date.parse(now) - length), logs: {} };
  }
  const { since, logs } = timeline;
  const page = await extend(logs, "/history", { namespace, since }, changeEntry);
  await extend(logs, "/api/v1/nodes", { history: true, routine: true, since }, nodeEntry).catch(ignoreForbidden);
  for (const kind of [...view.kinds.values()].filter(kind => kind.group === "chaos.kontiki.dev")) {
    await extend(logs, pathOf(kind, namespace), { history: true, routine: true, since }, experimentEntry).catch(ignoreForbidden);
  }
  const end = Date.parse(page.now), start = Math.max(end - length, Date.parse(page.completeSince));
  const won = elections.map(({ atMs, leader, term, cause }) => ({ lane: "Elections", ms: atMs, text: `${leader} became leader in term ${term}: ${cause}` }));
  const entries = [...won, ...Object.values(logs).flatMap(log => log.entries)].filter(entry => entry.ms >= start).sort((a, b) => b.ms - a.ms);
  const notes = [
    Object.values(logs).some(log => log.isTruncated) && `only the last ${TIMELINE_CHANGES} changes are marked`,
    view.at !== null && view.at < Date.parse(page.routineSince) && "statuses and pods are approximate this far back",
  ];
  return { start, end, entries, note: notes.filter(Boolean).join("; ") };
}

const objectName = entry => (entry.resource ? `${kindName(entry)}/${entry.name}` : "");

// Entries that are too close to tell apart share a mark.
function laneView(name, entries, start, end) {
  const marks = Map.groupBy(entries, entry => Math.floor((entry.ms - start) / (end - start) * MARKS_PER_LANE));
  const buttons = [...marks].map(([position, [newest, ...others]]) => {
    const title = `${formatTime(newest.ms)} ${objectName(newest)} ${newest.text}${others.length ? `, and ${others.length} more` : ""}`;
    const className = [newest, ...others].find(entry => entry.className)?.className ?? "";
    const mark = el("button", { title, ariaLabel: title, className, onclick: () => selectTime(newest.ms) });
    mark.style.left = `${Math.min(100, position / MARKS_PER_LANE * 100)}%`;
    return mark;
  });
  return el("div", { className: "lane" }, el("span", {}, name), el("div", { className: "track" }, ...buttons));
}

function changeRow(entry) {
  const time = el("button", { title: "Show the cluster just before this", onclick: () => selectTime(entry.ms - 1) }, formatTime(entry.ms));
  // The history of a deleted CRD's objects needs no version.
  const kind = view.kinds.get(kindName(entry)) ?? { ...entry, version: "v1", isNamespaced: Boolean(entry.namespace) };
  const link = entry.resource && el("button", { onclick: () => showObject(kind, entry.namespace, entry.name, "History") }, objectName(entry));
  return [time, entry.namespace, link, entry.text];
}

function drawTimeline({ start, end, entries, note }) {
  $("timeline-note").textContent = note;
  show("lanes", ...LANES.map(lane => laneView(lane, entries.filter(entry => entry.lane === lane), start, end)));
  show("axis", ...[start, (start + end) / 2, end].map(ms => el("span", {}, formatTime(ms))));
  if (!$("slider").matches(":active")) {
    const max = Math.floor(end / 1e3);
    Object.assign($("slider"), { disabled: false, min: Math.ceil(start / 1e3), max, value: view.at === null ? max : view.at / 1e3 });
  }
  const earlier = entries.filter(entry => view.at === null || entry.ms <= view.at);
  show("Changes", heading("Changes", earlier.length > ROWS ? `the last ${ROWS}` : ""), table(["Time", "Namespace", "Object", "What happened"], earlier.slice(0, ROWS).map(changeRow)));
}

async function showTimeline(elections) {
  await readTimeline(elections).then(drawTimeline, error => {
    $("timeline-note").textContent = error.message;
    $("slider").disabled = true;
  });
}
