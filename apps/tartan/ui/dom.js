// Builds and updates elements. Strings always become text, never markup.

/**
 * @typedef {Record<string, string | number | boolean | null | undefined>} Attributes
 * @typedef {Node | string | null | undefined | false} Child
 */

/**
 * @template {HTMLElement | SVGElement} T
 * @param {T} element
 * @param {Attributes} attributes
 * @param {Child[]} children
 */
function fill(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (value !== null && value !== undefined && value !== false) setAttribute(element, name, String(value));
  }
  for (const child of children) if (child) element.append(child);
  return element;
}

/** @param {Element} element @param {string} name @param {string} value */
function setAttribute(element, name, value) {
  // The page's content security policy forbids the attribute `style`, but not the property.
  if (name === "style" && element instanceof HTMLElement) element.style.cssText = value;
  else element.setAttribute(name, value);
}

/** @param {string} tag @param {Attributes} attributes @param {...Child} children */
export const html = (tag, attributes, ...children) => fill(document.createElement(tag), attributes, children);

/** @param {string} tag @param {Attributes} attributes @param {...Child} children */
export const svg = (tag, attributes, ...children) =>
  fill(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);

/** @param {string} id */
export function byId(id) {
  const element = document.getElementById(id);
  if (!element) throw new Error(`the page has no element ${id}`);
  return element;
}

/** @param {Node} node */
const keyOf = (node) => (node instanceof Element ? node.getAttribute("data-key") : null);

/**
 * Makes an element's children equal to new ones. Existing nodes are kept, and with them the focus and the selected text.
 * Children with the attribute `data-key` are matched by it, and the others by their position.
 * @param {Element} parent
 * @param {...Child} children
 */
export function update(parent, ...children) {
  const wanted = [...html("div", {}, ...children).childNodes];
  const keys = new Set(wanted.map(keyOf));
  for (const node of [...parent.childNodes]) if (keyOf(node) && !keys.has(keyOf(node))) node.remove();
  const keyed = new Map([...parent.childNodes].map((node) => [keyOf(node), node]));
  let current = parent.firstChild;
  for (const node of wanted) {
    const match = keyOf(node) ? keyed.get(keyOf(node)) : current && !keyOf(current) && current;
    const kept = match && match.nodeName === node.nodeName ? match : null;
    if (kept) patch(kept, node);
    if (kept && kept === current) current = kept.nextSibling;
    else parent.insertBefore(kept ?? node, current);
  }
  while (current) {
    const next = current.nextSibling;
    current.remove();
    current = next;
  }
}

/** @param {Node} old @param {Node} wanted */
function patch(old, wanted) {
  if (old.isEqualNode(wanted)) return;
  if (!(old instanceof Element && wanted instanceof Element)) {
    old.nodeValue = wanted.nodeValue;
    return;
  }
  // The user decides whether a `details` element is open.
  const isManaged = (/** @type {string} */ name) => name !== "open";
  for (const name of old.getAttributeNames().filter(isManaged)) if (!wanted.hasAttribute(name)) old.removeAttribute(name);
  for (const { name, value } of wanted.attributes) {
    if (isManaged(name) && old.getAttribute(name) !== value) setAttribute(old, name, value);
  }
  update(old, ...wanted.childNodes);
}

/**
 * Returns a message that stands in for content that is loading, missing or has failed.
 * @param {string} title
 * @param {string} [advice]
 */
export const placeholder = (title, advice) =>
  html("div", { class: "placeholder" }, html("strong", {}, title), advice && html("span", {}, advice));

/** @param {string[]} names @param {HTMLElement[]} rows @param {string[]} numeric The right-aligned columns. */
export function table(names, rows, numeric) {
  const header = names.map((name) => html("th", { scope: "col", class: numeric.includes(name) && "number" }, name));
  return html("table", {}, html("thead", {}, html("tr", {}, ...header)), html("tbody", {}, ...rows));
}
