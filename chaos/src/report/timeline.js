/* The zoomable timeline of all reports. Times are in milliseconds. */

/* Lays faults out in rows so that neither bars nor names overlap. */
function pack(faults, x, right) {
  const rows = [];
  return faults.map(f => {
    const a = x(f.from), b = Math.max(x(f.to), a + 3), inside = b - a > wordWidth(f.name) + 8;
    const named = inside || b + wordWidth(f.name) + 6 < right, end = inside || !named ? b : b + wordWidth(f.name) + 6;
    let row = rows.findIndex(last => last + 4 <= a);
    if (row < 0) row = rows.length;
    rows[row] = end;
    return { f, a, b, row, inside, named };
  });
}

function ticks(least, most, about) {
  const raw = (most - least) / about, unit = 10 ** Math.floor(Math.log10(raw)), step = [1, 2, 5, 10].map(m => m * unit).find(s => s >= raw), all = [];
  for (let t = Math.ceil(least / step) * step; t <= most; t += step) all.push(t);
  return all;
}

/* Dragging over the timeline zooms in. */
function select(drawing, at, zoom) {
  const px = event => event.clientX - drawing.getBoundingClientRect().left;
  drawing.onpointerdown = down => {
    const from = px(down), shade = svg("rect", { y: 0, height: "100%", fill: color("read"), "fill-opacity": .2 });
    drawing.append(shade);
    drawing.setPointerCapture(down.pointerId);
    drawing.onpointermove = move => { const [a, b] = [from, px(move)].sort((a, b) => a - b); shade.setAttribute("x", a); shade.setAttribute("width", b - a); };
    drawing.onpointerup = up => { drawing.onpointermove = null; shade.remove(); const [a, b] = [from, px(up)].sort((a, b) => a - b); if (b - a > 5) zoom(at(a), at(b)); };
  };
}

/* A bar in a lane, with the first of its labels that fits. */
function drawSpan({ parts, x, seen }, y, { from, to, tone, title, labels = [], opacity = 1, minWidth = 1 }) {
  if (!seen(from, to)) return;
  const left = x(from), width = Math.max(x(to) - left, minWidth), words = labels.find(w => wordWidth(w) + 8 < width);
  parts.push(svg("rect", { x: left, y, width, height: 16, fill: color(tone), "fill-opacity": opacity, stroke: color("bg"), "stroke-width": .5 }, tip(`${title}, ${period(from, to)}`)));
  if (words) parts.push(svg("text", { x: left + 4, y: y + 12, class: "on", "pointer-events": "none" }, words));
}

function drawFaults({ parts, name, x, RIGHT }, y, faults) {
  const packed = pack(faults, x, RIGHT), rows = Math.min(Math.max(0, ...packed.map(p => p.row + 1)), 8);
  if (!rows) return y;
  packed.filter(p => p.row < rows).forEach(({ f, a, b, row, inside, named }) => {
    const top = y + row * 17;
    parts.push(svg("rect", { x: a, y: top, width: b - a, height: 14, rx: 2, fill: color("bad"), "fill-opacity": .8 }, tip(f.tip)));
    if (named) parts.push(svg("text", { x: inside ? a + 4 : b + 4, y: top + 11, class: inside ? "on" : "", "pointer-events": "none" }, f.name));
  });
  name(y + 11, "faults");
  return y + rows * 17 + 8;
}

/* Shades the times at which any fault is active. */
function faultBands(faults, x, height) {
  const disturbed = [];
  [...faults].sort((a, b) => a.from - b.from).forEach(f => {
    const last = disturbed[disturbed.length - 1];
    if (last && f.from <= last[1]) last[1] = Math.max(last[1], f.to); else disturbed.push([f.from, f.to]);
  });
  return disturbed.map(([a, b]) => svg("rect", { x: x(a), y: 0, width: Math.max(x(b) - x(a), 1), height, fill: color("band") }));
}

/* Each fault has `name`, `from`, `to` and `tip`. `drawRows(canvas, top)` draws the rows below the
   faults, and returns their bottom. Call `draw` when `node` is visible, because it needs the width. */
function createTimeline({ length, labelWidth, faults, violations = [], legend, drawRows }) {
  const node = el("div", {}), end = Math.max(length, 1);
  let view = [0, end];

  function zoom(from, to) {
    const span = Math.min(Math.max(to - from, 0.05), end), start = Math.min(Math.max(0, from), end - span);
    view = [start, start + span];
    draw();
  }

  function buttons() {
    const span = view[1] - view[0];
    const move = ([words, from, to]) => el("button", { onclick: () => zoom(view[0] + from * span, view[1] + to * span) }, words);
    return [[["−", -.5, .5], ["+", .25, -.25], ["←", -.5, -.5], ["→", .5, .5]].map(move), el("button", { onclick: () => zoom(0, end) }, "all")];
  }

  function draw() {
    const W = Math.max(300, node.clientWidth - 22), LEFT = W < 600 ? 52 : labelWidth, RIGHT = W - 6;
    const x = t => Math.min(Math.max(LEFT + (t - view[0]) / (view[1] - view[0]) * (RIGHT - LEFT), LEFT), RIGHT);
    const seen = (a, b) => b >= view[0] && a <= view[1];
    const parts = [], name = (y, words) => parts.push(svg("text", { x: 0, y, class: "dim" }, words));
    const canvas = { parts, name, x, seen, LEFT, RIGHT }, visible = faults.filter(f => seen(f.from, f.to));
    const y = drawRows(canvas, drawFaults(canvas, 4, visible));
    const grid = ticks(...view, W / 110).map(t => [svg("line", { x1: x(t), x2: x(t), y1: 0, y2: y, stroke: color("line"), "stroke-width": .6 }),
      svg("text", { x: x(t), y: y + 14, "text-anchor": t === view[0] ? "start" : "middle", class: "dim" }, view[1] - view[0] > 3000 ? `${+(t / 1000).toFixed(2)} s` : `${+t.toFixed(3)} ms`)]);
    const marks = [...new Set(violations)].filter(t => seen(t, t)).map(t =>
      svg("path", { d: `M${x(t)} 0V${y}`, stroke: color("bad"), "stroke-width": 1.5, "stroke-dasharray": "5 3" }, tip(`violation at ${clock(t)}`)));
    const drawing = svg("svg", { viewBox: `0 0 ${W} ${y + 20}`, height: y + 20 }, faultBands(visible, x, y), grid, parts, marks);
    select(drawing, px => view[0] + (Math.min(Math.max(px, LEFT), RIGHT) - LEFT) / (RIGHT - LEFT) * (view[1] - view[0]), zoom);
    node.replaceChildren(el("div", { class: "panel" }, drawing), el("div", { class: "bar" }, buttons(), legend.map(entry => legendKey(...entry)),
      marks.length ? el("span", {}, "┆ violation") : null, el("span", {}, "drag to zoom")));
  }

  onResize(draw);
  return { node, draw, zoom };
}
