// Shows objects as YAML, and changes as diffs.

const CONTEXT_LINES = 3, MAX_DIFF_CELLS = 4e6;
const isPlain = text => /^[A-Za-z_/][\w./@-]*$/.test(text) && !/^(y|n|yes|no|on|off|true|false|null)$/i.test(text);
const scalar = value => (typeof value === "bigint" || (typeof value === "string" && isPlain(value)) ? String(value) : JSON.stringify(value));
const hasMembers = value => typeof value === "object" && value !== null && Object.keys(value).length > 0;

function yamlLines(value) {
  if (!hasMembers(value)) return [scalar(value)];
  if (Array.isArray(value)) return value.flatMap(item => yamlLines(item).map((line, i) => (i ? "  " : "- ") + line));
  return Object.entries(value).flatMap(([key, member]) => {
    if (typeof member === "string" && /^[^\s][^\r]*\n./.test(member)) {
      return [`${scalar(key)}: |${member.endsWith("\n") ? "" : "-"}`, ...member.replace(/\n$/, "").split("\n").map(line => `  ${line}`)];
    }
    if (!hasMembers(member)) return [`${scalar(key)}: ${scalar(member)}`];
    return [`${scalar(key)}:`, ...yamlLines(member).map(line => (Array.isArray(member) ? "" : "  ") + line)];
  });
}

// Returns a copy without managed fields. A Secret's values are hidden, but marked if they differ from those of `earlier`.
function printable(object, showsSecrets, earlier) {
  const copy = structuredClone(object);
  delete copy.metadata.managedFields;
  if (copy.kind !== "Secret" || copy.apiVersion !== "v1" || showsSecrets) return copy;
  // kubectl copies the values into an annotation.
  for (const [values = {}, old = {}] of [[copy.data, earlier?.data], [copy.metadata.annotations, earlier?.metadata.annotations]]) {
    for (const key of Object.keys(values)) values[key] = Object.hasOwn(old, key) && old[key] !== values[key] ? "hidden_and_changed" : "hidden";
  }
  return copy;
}

// Returns [sign, line] pairs, from the longest common subsequence. Very long texts are compared only at their ends.
function diffLines(a, b) {
  let head = 0, tail = 0;
  while (head < Math.min(a.length, b.length) && a[head] === b[head]) head++;
  while (tail < Math.min(a.length, b.length) - head && a.at(-1 - tail) === b.at(-1 - tail)) tail++;
  const removed = a.slice(head, a.length - tail), added = b.slice(head, b.length - tail);
  const width = added.length + 1, isSmall = removed.length * added.length <= MAX_DIFF_CELLS;
  const common = new Uint16Array(isSmall ? (removed.length + 1) * width : 0);
  for (let i = removed.length - 1; isSmall && i >= 0; i--) {
    for (let j = added.length - 1; j >= 0; j--) {
      const at = i * width + j;
      common[at] = removed[i] === added[j] ? common[at + width + 1] + 1 : Math.max(common[at + width], common[at + 1]);
    }
  }
  const lines = a.slice(0, head).map(line => [" ", line]);
  for (let i = 0, j = 0; i < removed.length || j < added.length; ) {
    const isAdditionBetter = i === removed.length || (j < added.length && isSmall && common[i * width + j + 1] > common[(i + 1) * width + j]);
    const sign = removed[i] === added[j] ? " " : isAdditionBetter ? "+" : "-";
    lines.push([sign, sign === "+" ? added[j] : removed[i]]);
    if (sign !== "+") i++;
    if (sign !== "-") j++;
  }
  return lines.concat(a.slice(a.length - tail).map(line => [" ", line]));
}

function diffView({ before, after, routine }, showsSecrets) {
  const toLines = (object, earlier) => {
    if (!object) return [];
    const copy = printable(object, showsSecrets, earlier);
    delete copy.metadata.resourceVersion;
    delete copy.metadata.generation;
    if (!routine) delete copy.status;
    return yamlLines(copy);
  };
  const lines = diffLines(toLines(before), toLines(after, before));
  const isShown = i => lines.slice(Math.max(0, i - CONTEXT_LINES), i + CONTEXT_LINES + 1).some(([sign]) => sign !== " ");
  const pre = el("pre", {});
  lines.forEach(([sign, line], i) => {
    if (isShown(i)) pre.append(el("span", { className: { "+": "good", "-": "bad" }[sign] ?? "" }, `${sign} ${line}\n`));
    else if (i && isShown(i - 1)) pre.append("  …\n");
  });
  return pre;
}
