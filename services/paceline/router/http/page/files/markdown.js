// Turns Markdown into DOM nodes. The text is untrusted: only the elements and attributes named here are created.

import { codeBlock } from "./code.js";
import { parse, textOf } from "./dialect.js";
import { el } from "./dom.js";

/** @typedef {import("./vendor/markdown-it.esm.min.mjs").Token} Token */

/** @type {(keyof HTMLElementTagNameMap)[]} */
const PLAIN_TAGS = ["p", "blockquote", "ul", "ol", "li", "em", "strong", "s", "table", "thead", "tbody", "tr"];

/**
 * Returns the top-level blocks, each with the index of its first line.
 * @param {string} source
 */
export function renderBlocks(source) {
  const tokens = parse(source);
  const lines = source.split(/\r\n?|\n/);
  const starts = tokens.filter(({ level, nesting }) => level === 0 && nesting >= 0);
  return [...render(tokens).children].map((element, index) => {
    const [line, end] = starts[index].map ?? [0, 0];
    const text = lines.slice(line, end).join("\n");
    return { element: losesCells(element, text) ? el("p", {}, text) : element, line };
  });
}

/**
 * Markdown drops the cells beyond a table's header, which a formula such as |x| creates.
 * @param {Element} element
 * @param {string} source
 */
function losesCells(element, source) {
  const header = element.querySelector("tr");
  /** @param {string} line */
  const numCells = (line) => line.replace(/^[\s>]*\||\|\s*$|\\\|/g, "").split("|").length;
  return header && source.split("\n").some((line) => numCells(line) > header.children.length);
}

/** @param {Token[]} tokens */
function render(tokens) {
  const root = document.createDocumentFragment();
  /** @type {ParentNode[]} */
  const open = [root];
  for (const token of tokens) {
    if (token.hidden) continue; // the paragraphs of a tight list
    const parent = open[open.length - 1];
    if (token.nesting < 0) open.pop();
    else if (token.nesting > 0) open.push(parent.appendChild(container(token)));
    else parent.append(leaf(token));
  }
  return root;
}

/** @param {Token} token */
function container(token) {
  const { tag } = token;
  if (tag === "a") return link(`${token.attrGet("href")}`);
  if (tag === "li" && token.info) return el("li", { value: token.info }); // its own number, which need not be the next
  if (tag === "th" || tag === "td") {
    return el(tag, { class: `${token.attrGet("style") ?? ""}`.replace("text-align:", "align-") });
  }
  if (token.type === "heading_open") return el(tag === "h1" ? "h3" : tag === "h2" ? "h4" : "h5"); // below the page's own
  return el(PLAIN_TAGS.find((plain) => plain === tag) ?? "span");
}

/**
 * @param {Token} token
 * @returns {Node | string}
 */
function leaf(token) {
  switch (token.type) {
    case "inline":
      return render(token.children ?? []);
    case "fence":
    case "code_block":
      return codeBlock(textOf(token).replace(/\n$/, ""), token.info.trim().split(/\s/)[0]);
    case "code_inline":
      return el("code", {}, textOf(token));
    case "softbreak":
    case "hardbreak":
      return el("br");
    case "hr":
      return el("hr");
    case "image": // never loaded, because its address could carry the conversation to another host
      return link(`${token.attrGet("src")}`, token.content ? `Image: ${textOf(token)}` : "Image");
    default:
      return textOf(token);
  }
}

/**
 * @param {string} href
 * @param {...string} children
 */
function link(href, ...children) {
  return el("a", { href, title: href, target: "_blank", rel: "noopener noreferrer" }, ...children);
}
