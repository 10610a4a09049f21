// Calls the API with the user's credentials.

const REQUEST_TIMEOUT_MS = 15000, MAX_ATTEMPTS = 4, RETRY_DELAY_MS = 250;
const TABLE = "application/json;as=Table;v=v1;g=meta.k8s.io";
const DISCOVERY = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";

// The token is kept only in memory, because the API's proxy serves pods' pages from the same origin.
const fragment = new URLSearchParams(location.hash.slice(1));
const view = {
  token: fragment.get("token"),
  // Without a leader, a server can only answer from its cache.
  hasLeader: false,
  // The time that the page shows, in milliseconds, or null for now.
  at: null,
  // Whether a request that may succeed later has failed since the last refresh began.
  isIncomplete: false,
  // The resources that can be listed, by their names, such as "deployments.apps".
  kinds: new Map(),
};

// A JavaScript number would round an int64.
const keepLargeIntegers = (_, value, context) => (typeof value === "number" && /^-?\d{16,}$/.test(context?.source) && !Number.isSafeInteger(value) ? BigInt(context.source) : value);

async function requestOnce(path, query, accept) {
  const headers = view.token ? { accept, authorization: `Bearer ${view.token}` } : { accept };
  const answer = await fetch(`${path}?${new URLSearchParams(query)}`, { headers, signal: AbortSignal.timeout(REQUEST_TIMEOUT_MS) });
  const text = await answer.text();
  if (answer.ok) return accept.includes("json") ? JSON.parse(text, keepLargeIntegers) : text;
  throw Object.assign(new Error(text.startsWith("{") ? JSON.parse(text).message : text), { status: answer.status });
}

// Retries after a network error, which is a TypeError. Chromium aborts its requests whenever an
// address of the host changes, as it does when a container starts.
async function request(path, query = {}, accept = "application/json") {
  for (let attempt = 1; ; attempt++) {
    try {
      return await requestOnce(path, query, accept);
    } catch (error) {
      if (!(error instanceof TypeError) || attempt === MAX_ATTEMPTS) {
        view.isIncomplete ||= !error.status || error.status === 429 || error.status >= 500;
        throw error;
      }
    }
    await new Promise(resolve => setTimeout(resolve, attempt * RETRY_DELAY_MS));
  }
}

// Lets a page go on without what the user may not read.
function ignoreForbidden(error) {
  if (error.status !== 403) throw error;
}

const kindName = ({ group, resource }) => (group ? `${resource}.${group}` : resource);
const isoTime = ms => new Date(ms).toISOString();
const selectedNamespace = () => $("namespace").value.trim();

async function discoverKinds() {
  const groups = (await Promise.all(["/api", "/apis"].map(path => request(path, {}, DISCOVERY)))).flatMap(list => list.items);
  view.kinds = new Map();
  for (const { metadata: { name: group = "" }, versions } of groups) {
    for (const { version, resources = [] } of versions) {
      for (const { resource, scope, verbs } of resources) {
        const kind = { group, version, resource, isNamespaced: scope === "Namespaced" };
        if (verbs.includes("list") && !view.kinds.has(kindName(kind))) view.kinds.set(kindName(kind), kind);
      }
    }
  }
}

function pathOf({ group, version, resource, isNamespaced }, namespace, name) {
  const segments = [...(group ? ["apis", group] : ["api"]), version, ...(isNamespaced && namespace ? ["namespaces", namespace] : []), resource];
  return `/${[...segments, ...(name ? [name] : [])].map(encodeURIComponent).join("/")}`;
}

// Returns the query parameters that read at the time that the page shows.
function readOptions(limit) {
  if (view.at !== null) return { historyAt: isoTime(view.at), ...(limit && { limit }) };
  return view.hasLeader && limit ? { limit } : { resourceVersion: 0 };
}

const UNITS = { n: 1e-9, u: 1e-6, m: 1e-3, k: 1e3, M: 1e6, G: 1e9, Ki: 2 ** 10, Mi: 2 ** 20, Gi: 2 ** 30 };
const quantity = text => parseFloat(text) * (UNITS[text.replace(/^[\d.]+/, "")] ?? 1);

// Returns the CPU and memory that each node or pod uses, by "namespace/name". The past has no usage.
async function usageOf(resource, namespace) {
  const kind = view.kinds.get(`${resource}.metrics.k8s.io`);
  if (!kind || view.at !== null) return new Map();
  const { items } = await request(pathOf(kind, namespace));
  return new Map(items.map(({ metadata, usage, containers = [{ usage }] }) => {
    const sum = name => containers.reduce((total, container) => total + quantity(container.usage[name]), 0);
    return [`${metadata.namespace ?? ""}/${metadata.name}`, [`${Math.ceil(sum("cpu") * 1e3)}m`, `${Math.round(sum("memory") / UNITS.Mi)}Mi`]];
  }));
}
