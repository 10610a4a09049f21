// Lists of objects, and the dialog with an object's YAML, history and logs.

const ROWS = 200, EVENT_ROWS = 20, SEARCHED_OBJECTS = 5000, HISTORY_CHANGES = 50;
const VERBS = { ADDED: "created", MODIFIED: "changed", DELETED: "removed" };
const verbOf = change => (change.beginsDeletion ? "deleted" : VERBS[change.type]);

// The columns are the server's, as kubectl prints them.
async function list(kind, namespace, { fieldSelector = "", search = "", maxRows = ROWS } = {}) {
  const isEvents = kind.resource === "events";
  const options = readOptions(isEvents || search ? SEARCHED_OBJECTS : maxRows);
  const answer = await request(pathOf(kind, namespace), { fieldSelector, ...options }, TABLE);
  const matches = ({ cells, object: { metadata } }) => {
    const labels = Object.entries(metadata.labels ?? {}).map(label => label.join("="));
    return [metadata.namespace, ...cells, ...labels].join(" ").toLowerCase().includes(search.toLowerCase());
  };
  const all = (answer.rows ?? []).filter(matches);
  if (isEvents) all.sort((a, b) => b.object.metadata.resourceVersion - a.object.metadata.resourceVersion);
  const hasUsage = all.length && ["pods", "nodes"].includes(kindName(kind));
  // A user may be allowed to list pods but not their metrics.
  const usage = hasUsage ? await usageOf(kind.resource, namespace).catch(() => new Map()) : new Map();
  const columns = answer.columnDefinitions ?? [];
  // As in Kubernetes, an IPAddress has more cells than columns.
  const isWanted = (_, i) => i < columns.length && (!columns[i].priority || columns[i].name === "Node");
  const rows = all.slice(0, maxRows).map(({ cells, object: { metadata: { namespace = "", name } } }) => {
    const link = el("button", { onclick: () => showObject(kind, namespace, name) }, cells[0]);
    return [...(kind.isNamespaced ? [namespace] : []), ...[link, ...cells.slice(1)].filter(isWanted), ...(usage.get(`${namespace}/${name}`) ?? [])];
  });
  const titles = [...(kind.isNamespaced ? ["Namespace"] : []), ...columns.filter(isWanted).map(column => column.name), ...(usage.size ? ["CPU used", "Memory used"] : [])];
  const truncated = search ? `searched only the first ${SEARCHED_OBJECTS}: select a namespace` : "truncated: select a namespace, or search";
  const note = answer.metadata.continue ? truncated : rows.length < all.length ? `${rows.length} of ${all.length}` : "";
  return { note, table: rows.length ? table(titles, rows) : null };
}

async function listSection(title, kind, namespace, options) {
  const { note, table } = await list(kind, namespace, options);
  return table ? [heading(title, note), table] : [];
}

async function podView(namespace, name) {
  const path = pathOf(view.kinds.get("pods"), namespace, name);
  const { metadata, status } = await request(path, { resourceVersion: 0 });
  const unmet = (status.conditions ?? []).filter(condition => condition.status === "False" && condition.message);
  const parts = unmet.map(({ type, reason, message }) => el("p", {}, el("b", { className: "bad" }, reason ?? type), " ", message));
  for (const { name, state: { waiting }, restartCount } of [...status.initContainerStatuses ?? [], ...status.containerStatuses ?? []]) {
    parts.push(heading(`Log of ${name}`, waiting ? `${waiting.reason} ${waiting.message ?? ""}` : `the last ${ROWS} lines`));
    if (waiting && !restartCount) continue;
    const log = request(`${path}/log`, { container: name, tailLines: ROWS, limitBytes: 1e6 }, "*/*");
    parts.push(await log.then(text => el("pre", {}, text), failure));
  }
  const events = listSection("Events", view.kinds.get("events"), namespace, { fieldSelector: `involvedObject.uid=${metadata.uid}`, maxRows: EVENT_ROWS });
  return [...parts, ...await events.catch(error => [failure(error)])];
}

async function yamlView(path, showsSecrets) {
  const object = await request(path, readOptions());
  return [el("pre", {}, yamlLines(printable(object, showsSecrets)).join("\n"))];
}

async function historyView(path, showsSecrets, routine) {
  const { items, metadata, completeSince } = await request(path, { history: true, routine, limit: HISTORY_CHANGES });
  const parts = items.flatMap(change => [
    heading(`${change.controller || change.user || "An unknown user"} ${verbOf(change)} it`, `${formatTime(Date.parse(change.time))}, revision ${change.revision}`),
    diffView(change, showsSecrets),
  ]);
  const note = metadata.continue ? "kontiki history shows the earlier changes." : `No other changes since ${formatTime(Date.parse(completeSince))}.`;
  return [...parts, el("small", {}, note)];
}

function showObject(kind, namespace, name, firstTab) {
  const path = pathOf(kind, namespace, name);
  const body = el("div", {});
  let selected, latestLoad;
  const checkbox = text => el("label", {}, el("input", { type: "checkbox", onchange: () => load(selected) }), text, " ");
  const secrets = checkbox("Show values"), routine = checkbox("Include status updates");
  const views = {
    ...(kindName(kind) === "pods" && view.at === null && { "Logs and events": () => podView(namespace, name) }),
    YAML: () => yamlView(path, secrets.control.checked),
    History: () => historyView(path, secrets.control.checked, routine.control.checked),
  };
  async function load(tab) {
    selected = tab;
    secrets.hidden = kindName(kind) !== "secrets";
    routine.hidden = tab !== "History";
    body.replaceChildren("Loading…");
    const loading = latestLoad = views[tab]().catch(error => [failure(error)]);
    const parts = await loading;
    if (loading === latestLoad) body.replaceChildren(...parts);
  }
  const names = Object.keys(views).sort((a, b) => (b === firstTab) - (a === firstTab));
  const note = [namespace, view.at !== null && `as of ${formatTime(view.at)}`].filter(Boolean).join(", ");
  $("detail").replaceChildren(heading(`${kindName(kind)}/${name}`, note), tabs(el("nav", {}), names, load), el("p", {}, secrets, routine), body);
  $("dialog").showModal();
}

async function showObjects() {
  const names = [...view.kinds.keys()].filter(name => !name.endsWith(".metrics.k8s.io")).sort();
  const selected = $("kind").value || "pods";
  show("kind", ...names.map(name => el("option", {}, name)));
  $("kind").value = names.includes(selected) ? selected : "pods";
  const shown = async () => {
    const { note, table } = await list(view.kinds.get($("kind").value), selectedNamespace(), { search: $("search").value.trim() });
    return [el("small", {}, note), table ?? el("p", {}, "No objects found.")];
  };
  show("objects", ...await shown().catch(error => [failure(error)]));
}
