// Builds the page's elements. Strings become text nodes: data from the cluster is never parsed as HTML.
"use strict";

const BAD = /^(down|NotReady|Suspected|Pending|Failed|Invalid|Vacuous|Warning|Evicted|OOMKilled|\S*(Err|BackOff)\S*)$/;
const $ = id => document.getElementById(id);

function el(tag, properties, ...children) {
  const element = Object.assign(document.createElement(tag), properties);
  element.append(...children);
  return element;
}

function table(titles, rows) {
  const cell = value => el("td", { className: BAD.test(value) ? "bad" : "" }, value ?? "");
  const line = row => el("tr", {}, ...titles.map((_, i) => cell(row[i])));
  return el("table", {}, el("tr", {}, ...titles.map(title => el("th", {}, title))), ...rows.map(line));
}

const heading = (title, note) => el("h2", {}, title, " ", el("small", {}, note));
const failure = error => el("p", { className: "bad" }, error.message);
const count = (n, noun) => `${n} ${noun}${n === 1 ? "" : "s"}`;

function formatTime(ms) {
  const time = new Date(ms);
  return time.toDateString() === new Date().toDateString() ? time.toLocaleTimeString() : time.toLocaleString();
}

// An unchanged section is left in place, so that it keeps its selection and focus.
function show(id, ...children) {
  const fresh = el("div", {}, ...children);
  if (fresh.innerHTML !== $(id).innerHTML) $(id).replaceChildren(...fresh.childNodes);
}

// Fills `nav` with one button for each name, and selects the first.
function tabs(nav, names, onSelect) {
  const select = name => {
    for (const button of nav.children) button.ariaPressed = String(button.textContent === name);
    onSelect(name);
  };
  nav.append(...names.map(name => el("button", { onclick: () => select(name) }, name)));
  select(names[0]);
  return nav;
}
