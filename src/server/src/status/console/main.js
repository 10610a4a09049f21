// The header, the overview, and the loop that refreshes the page.

const REFRESH_INTERVAL_MS = 3000, CHECKED_OBJECTS = 500, MAX_PENDING_MS = 120e3, SHOWN_PROBLEMS = 10;
const OVERVIEW = {
  Deployments: "deployments.apps", StatefulSets: "statefulsets.apps", DaemonSets: "daemonsets.apps", Jobs: "jobs.batch", CronJobs: "cronjobs.batch",
  Pods: "pods", Experiments: "experiments.chaos.kontiki.dev", ClusterExperiments: "clusterexperiments.chaos.kontiki.dev", Events: "events",
};

function timeLeft(seconds) {
  const days = Math.max(0, Math.floor(seconds / 86400));
  return days < 2 * 365 ? `${count(days, "day")} left` : `${Math.floor(days / 365)} years left`;
}

function memberRow({ name, address, role, votes, vitals }, now) {
  const row = [name, role, votes ? "yes" : "no", address];
  if (!vitals) return row;
  const validity = vitals.certificate && timeLeft(vitals.certificate[1] - now);
  return [...row, vitals.term, vitals.lag, `${(vitals.dbBytes / 1e6).toFixed(1)} MB`, `${(vitals.syncMicros / 1e3).toFixed(1)} ms`, vitals.version, validity];
}

function membersView({ now, members }) {
  const voters = members.filter(member => member.votes), running = voters.filter(member => member.role !== "down");
  return [
    heading("Members", `${running.length} of ${voters.length} voters are up, quorum is ${(voters.length >> 1) + 1}`),
    table(["Name", "Role", "Voter", "Address", "Term", "Lag", "DB size", "WAL fsync", "Version", "Certificate"], members.map(m => memberRow(m, now))),
  ];
}

async function nodesView({ nodes }) {
  // Only the leader has the usage.
  const usage = view.hasLeader ? await usageOf("nodes").catch(() => new Map()) : new Map();
  const row = ({ name, ready, suspected, cordoned, address, cpu, memory, version }) => {
    const link = el("button", { onclick: () => showObject(view.kinds.get("nodes"), "", name) }, name);
    const used = [cpu, memory].map((allocatable, i) => `${usage.get(`/${name}`)?.[i] ?? "?"} of ${allocatable}`);
    return [link, !ready ? "NotReady" : suspected ? "Suspected" : cordoned ? "Cordoned" : "Ready", address, ...used, version];
  };
  return [
    heading("Nodes", `${nodes.filter(node => node.ready).length} of ${nodes.length} ready`),
    table(["Name", "Status", "Address", "CPU used", "Memory used", "Version"], nodes.sort((a, b) => a.ready - b.ready).slice(0, ROWS).map(row)),
  ];
}

async function showOverview(report) {
  const section = (id, title, parts) => parts.catch(error => [heading(title, error.message)]).then(children => show(id, ...children));
  const isLive = view.at === null, hasReport = isLive && !(report instanceof Error);
  show("members", ...(hasReport ? membersView(report) : isLive ? [heading("Members", report.message)] : []));
  const nodes = section("nodes", "Nodes", hasReport ? nodesView(report) : listSection("Nodes", view.kinds.get("nodes"), ""));
  await Promise.all([nodes, ...Object.entries(OVERVIEW).map(([title, name]) => {
    // A cluster serves experiments only if they are enabled, and Events have no history.
    if (!view.kinds.has(name) || (name === "events" && !isLive)) return show(title);
    return section(title, title, listSection(title, view.kinds.get(name), selectedNamespace(), name === "events" ? { maxRows: EVENT_ROWS } : {}));
  })]);
}

// Returns the problems of the pods that cannot be scheduled or cannot run.
async function podProblems() {
  const path = pathOf(view.kinds.get("pods"), selectedNamespace());
  const [pending, running] = await Promise.all([
    request(path, { fieldSelector: "status.phase=Pending", ...readOptions(CHECKED_OBJECTS) }),
    request(path, { fieldSelector: "status.phase=Running", ...readOptions(CHECKED_OBJECTS) }, TABLE),
  ]);
  const problem = ({ namespace, name }, what, cure) => ({ what: `pod ${namespace}/${name} ${what}`, cure: cure ?? `kubectl describe pod -n ${namespace} ${name}` });
  const stuck = pending.items.flatMap(({ metadata, status }) => {
    const unschedulable = status.conditions?.find(condition => condition.reason === "Unschedulable");
    if (unschedulable) return [problem(metadata, "cannot be scheduled", unschedulable.message)];
    const waiting = [...status.initContainerStatuses ?? [], ...status.containerStatuses ?? []].map(c => c.state.waiting).find(w => BAD.test(w?.reason));
    if (waiting) return [problem(metadata, `cannot start: ${waiting.reason}`, waiting.message)];
    // Only Events say that a volume cannot be mounted. A pod with scheduling gates waits on purpose.
    const scheduled = status.conditions?.find(condition => condition.type === "PodScheduled");
    const since = Date.parse(scheduled?.lastTransitionTime ?? metadata.creationTimestamp);
    const isLate = scheduled?.reason !== "SchedulingGated" && (view.at ?? Date.now()) - since > MAX_PENDING_MS;
    return isLate ? [problem(metadata, `has been pending since ${formatTime(since)}`)] : [];
  });
  const status = running.columnDefinitions?.findIndex(column => column.name === "Status");
  const failing = (running.rows ?? []).filter(row => BAD.test(row.cells[status]));
  return stuck.concat(failing.map(row => problem(row.object.metadata, `is failing: ${row.cells[status]}`)));
}

// Returns the problems of the Deployments whose pods are rejected, by a quota for example.
async function deploymentProblems() {
  const list = await request(pathOf(view.kinds.get("deployments.apps"), selectedNamespace()), readOptions(CHECKED_OBJECTS)).catch(ignoreForbidden);
  return (list?.items ?? []).flatMap(({ metadata: { namespace, name }, status }) => {
    const failures = (status?.conditions ?? []).filter(condition => condition.type === "ReplicaFailure" && condition.status === "True");
    return failures.map(({ message }) => ({ what: `deployment ${namespace}/${name} cannot create pods`, cure: message }));
  });
}

function verdict(text, className) {
  Object.assign($("verdict"), { textContent: text, className });
}

async function showVerdict(report) {
  const hasReport = view.at === null && !(report instanceof Error);
  const pods = await Promise.all([podProblems(), deploymentProblems()]).then(lists => lists.flat(), error => error);
  const hasPods = !(pods instanceof Error);
  const problems = [...(hasReport ? report.problems : []), ...(hasPods ? pods : [])];
  const summary = problems.length ? count(problems.length, "problem") : "";
  if (view.at !== null) verdict([`as of ${formatTime(view.at)}`, summary].filter(Boolean).join(": "), "past");
  else if (summary) verdict(summary, "bad");
  // The header reports only on what the page could read.
  else verdict(!hasReport ? "" : hasPods && !selectedNamespace() ? "healthy" : "servers and nodes are healthy", "good");
  $("source").textContent = hasReport ? `${view.hasLeader ? "reported by" : "last known state of"} ${report.server}, ${new Date().toLocaleTimeString()}` : "";
  const more = problems.length > SHOWN_PROBLEMS ? [el("small", {}, `and ${problems.length - SHOWN_PROBLEMS} more`)] : [];
  show("problems", ...problems.slice(0, SHOWN_PROBLEMS).map(({ what, cure }) => el("p", {}, el("b", { className: "bad" }, what), el("br"), cure)), ...more);
}

async function refreshOnce() {
  const report = await request("/console/status").catch(error => error);
  const error = report instanceof Error ? report : null;
  // A user who cannot see the members may still be allowed to see workloads.
  const needsLogin = error?.status === 401 || error?.message.includes("system:anonymous"), isKnown = !needsLogin && (!error || error.status === 403);
  $("login").hidden = !needsLogin;
  $("main").className = isKnown ? "" : "stale";
  if (!isKnown) return verdict(needsLogin && !view.token ? "" : error.status ? error.message : "this server is not responding", "bad");
  view.hasLeader = Boolean(error) || report.members.some(member => member.role === "leader");
  if (!view.kinds.size || !$("Objects").hidden) await discoverKinds();
  if (!view.hasLeader) $("timeline-note").textContent = "the history cannot be read without a leader";
  await Promise.all([
    showVerdict(report),
    view.hasLeader && showTimeline(report.elections ?? []),
    !$("Overview").hidden && showOverview(report),
    !$("Objects").hidden && showObjects(),
  ]);
}

// Refreshes run one at a time, so that a slow response cannot replace a newer one.
let isRefreshing = false, isRefreshWanted = false;
async function refresh() {
  isRefreshWanted = true;
  if (isRefreshing) return;
  isRefreshing = true;
  while (isRefreshWanted) {
    isRefreshWanted = false;
    view.isIncomplete = false;
    await refreshOnce().catch(error => verdict(error.message, "bad"));
  }
  isRefreshing = false;
}

function selectTime(ms) {
  view.at = ms;
  $("live").disabled = ms === null;
  refresh();
}

$("Overview").append(...Object.keys(OVERVIEW).map(id => el("section", { id })));
$("namespace").value = fragment.get("namespace") ?? "";
$("namespace").onchange = $("window").onchange = $("kind").onchange = $("search").oninput = refresh;
$("slider").oninput = ({ target }) => selectTime(target.value === target.max ? null : target.value * 1e3);
$("live").onclick = () => selectTime(null);
$("login").onsubmit = event => {
  event.preventDefault();
  view.token = $("token").value.trim();
  $("token").value = "";
  timeline = {};
  refresh();
};
const PAGES = ["Overview", "Objects", "Changes"];
tabs($("tabs"), PAGES, selected => {
  for (const page of PAGES) $(page).hidden = page !== selected;
  refresh();
});
// The past does not change, and reading it costs more than reading the present.
const needsRefresh = () => view.at === null || view.isIncomplete || !view.hasLeader;
setInterval(() => document.hidden || isRefreshing || !needsRefresh() || refresh(), REFRESH_INTERVAL_MS);
