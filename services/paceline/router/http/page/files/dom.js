// DOM helpers. They insert strings only as text, never as markup.

/**
 * Returns the element with this id, and throws unless it has the expected type.
 * @template {HTMLElement} T
 * @param {string} id
 * @param {new () => T} type
 * @returns {T}
 */
export function byId(id, type) {
  const element = document.getElementById(id);
  if (!(element instanceof type)) throw new Error(`#${id}: expected ${type.name}, got ${element}`);
  return element;
}

/**
 * @template {keyof HTMLElementTagNameMap} K
 * @param {K} tag
 * @param {Record<string, string>} attributes
 * @param {...(Node | string)} children
 * @returns {HTMLElementTagNameMap[K]}
 */
export function el(tag, attributes = {}, ...children) {
  const element = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  element.append(...children);
  return element;
}

/**
 * Sets an element's text only if it differs, so that screen readers do not announce it again.
 * @param {Element} element
 * @param {string} text
 */
export function setText(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

/**
 * Replaces an element's children only if their text differs, so that the user's selection is kept.
 * @param {Element} element
 * @param {Element[]} children
 */
export function setChildren(element, children) {
  const text = children.map(({ textContent }) => textContent).join("");
  if (element.textContent !== text) element.replaceChildren(...children);
}

/** @param {string} text */
export function warning(text) {
  return el("p", { "data-warning": "" }, text);
}

/**
 * Formats a count, such as "1 lease" or "2 leases".
 * @param {number} count
 * @param {string} noun
 */
export function pluralise(count, noun) {
  return `${count.toLocaleString("en")} ${noun}${count === 1 ? "" : "s"}`;
}
