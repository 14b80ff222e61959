// Runs the page's script without a browser, and prints what a person would see at the top of it.
// Its arguments: the page, and what the node says of itself, as JSON.
"use strict";
const [page, status] = process.argv.slice(2);
const elements = new Map();

function element() {
  return { textContent: "", className: "", value: "", append() {}, replaceChildren() {},
    setAttribute() {}, addEventListener() {} };
}

globalThis.document = {
  createElement: element,
  getElementById(id) {
    if (!elements.has(id)) elements.set(id, element());
    return elements.get(id);
  },
};
globalThis.location = { origin: "", hash: "", search: "" };
globalThis.sessionStorage = { getItem: () => null };
globalThis.setInterval = () => {};
globalThis.fetch = async path => ({ status: 200, ok: true,
  body: new ReadableStream(),  // of events: it stays open and silent
  json: async () => path.endsWith("status") ? JSON.parse(status) : { services: [], revision: 1 } });

process.on("exit", () => {
  const { live, trouble } = Object.fromEntries(elements);
  console.log(JSON.stringify([live.className, live.textContent, trouble.hidden, trouble.textContent]));
});
new Function(page.match(/<script>([^]*)<\/script>/)[1])();
