// Build and update elements. All text from the server enters the page here, and only as text.

const SVG = "http://www.w3.org/2000/svg";

export const byId = (id) => document.getElementById(id);

/** Replace the characters that could hide or reorder text, such as a right-to-left override. */
function printable(text) {
  return String(text).replace(/[\t\n]/g, " ").replace(/[\p{Cc}\p{Cf}]/gu, "\ufffd");
}

/** Convert children to nodes. Lists are flattened, and null, false and "" are left out. */
function toNodes(children) {
  return children
    .flat(Infinity)
    .filter((child) => child || child === 0)
    .map((child) => (child instanceof Node ? child : document.createTextNode(printable(child))));
}

function fill(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  element.append(...toNodes(children));
  return element;
}

/** Return an HTML element. Text from the server belongs in `children`, never in `attributes`. */
export function html(tag, attributes, ...children) {
  return fill(document.createElement(tag), attributes, children);
}

export function svg(tag, attributes, ...children) {
  return fill(document.createElementNS(SVG, tag), attributes, children);
}

export const muted = (...children) => html("p", { class: "muted" }, children);

/** Return a button for `onPress`. `key` is the page's own, such as an index. */
export const button = (key, ...children) => html("button", { type: "button", "data-key": key }, children);

/** Call `action` with the key of each button in `parent` that is pressed. Updates keep this. */
export function onPress(parent, action) {
  parent.addEventListener("click", (event) => {
    const pressed = event.target.closest("button[data-key]");
    if (pressed) action(pressed.dataset.key);
  });
}

/** Return a table. Each column is a heading and the class of its cells. */
export function table(caption, columns, rows) {
  const head = ([name, kind]) => html("th", { scope: "col", class: kind }, name);
  const cell = (content, index) => html("td", { class: columns[index][1], "data-heading": columns[index][0] }, content);
  return html(
    "table",
    { class: "data" },
    caption && html("caption", {}, caption),
    html("thead", {}, html("tr", {}, columns.map(head))),
    html("tbody", {}, rows.map((row) => html("tr", {}, row.map(cell)))),
  );
}

/** Return a table whose rows become blocks on a phone. Empty columns and an empty table are left out. */
export function records(columns, rows) {
  if (rows.length === 0) return null;
  const isUsed = (_, index) => rows.some((row) => row[index] || row[index] === 0);
  const element = table("", columns.filter(isUsed), rows.map((row) => row.filter(isUsed)));
  element.classList.add("records");
  return element;
}

/**
 * Make `children` the content of `parent`, and change only what differs.
 * An update therefore keeps the focus, selected text, scroll positions and open details.
 */
export function show(parent, ...children) {
  const wanted = toNodes(children);
  const present = [...parent.childNodes];
  for (const node of present.slice(wanted.length)) node.remove();
  wanted.forEach((node, index) => {
    if (index < present.length) update(present[index], node);
    else parent.append(node);
  });
}

function update(present, wanted) {
  if (present.isEqualNode(wanted)) return;
  if (present.nodeName !== wanted.nodeName || !(wanted instanceof Element)) {
    present.replaceWith(wanted);
    return;
  }
  for (const name of present.getAttributeNames()) {
    if (name !== "open" && !wanted.hasAttribute(name)) present.removeAttribute(name);
  }
  for (const { name, value } of wanted.attributes) present.setAttribute(name, value);
  show(present, ...wanted.childNodes);
}
