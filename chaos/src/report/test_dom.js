/* For tests: runs a report's scripts on a minimal DOM, opens every section, and prints the text. */
class Element {
  children = [];
  listeners = {};
  clientWidth = 1140;
  setAttribute(name, value) { if (/NaN|undefined/.test(value)) throw new Error(`${name}="${value}"`); }
  addEventListener(type, listener) { this.listeners[type] = listener; }
  append(...children) { this.children.push(...children); }
  replaceChildren(...children) { this.children = children; }
  toString() { this.listeners.toggle?.(); return this.children.map(String).join("") + "\n"; }
}
const main = new Element(), create = () => new Element();
const document = { getElementById: () => main, createElement: create, createElementNS: create };
const page = require("fs").readFileSync(process.argv[1], "utf8");
const scripts = [...page.matchAll(/<script[^>]*>(.*?)<\/script>/gs)].map(match => match[1]);
const context = require("vm").createContext({ document, innerWidth: 1200, addEventListener() {} });
scripts.forEach(script => require("vm").runInContext(script, context));
console.log(String(main));
