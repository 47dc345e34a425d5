// Turns Markdown into DOM nodes. The text is untrusted: only the elements and attributes named here are created.

import { codeBlock } from "./code.js";
import { el } from "./dom.js";
import MarkdownIt from "./vendor/markdown-it.esm.min.mjs";

/** @typedef {import("./vendor/markdown-it.esm.min.mjs").Token} Token */

// Link definitions stay text, because they would change blocks that have already been rendered.
const parser = new MarkdownIt({ html: false, breaks: true }).disable(["reference"]);

/** @type {(keyof HTMLElementTagNameMap)[]} */
const PLAIN_TAGS = ["p", "blockquote", "ul", "li", "em", "strong", "s", "table", "thead", "tbody", "tr"];
const WEB_ADDRESS = /^https?:\/\/[^/@]+(?:[/?#]|$)/i; // without a user name, which can pose as the host

/**
 * Returns the top-level blocks, each with the index of its first line.
 * @param {string} source
 */
export function renderBlocks(source) {
  const tokens = parser.parse(source, {});
  const starts = tokens.filter(({ level, nesting }) => level === 0 && nesting >= 0);
  return [...render(tokens).children].map((element, index) => ({ element, line: starts[index].map?.[0] ?? 0 }));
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
  if (tag === "ol") return el("ol", { start: `${token.attrGet("start") ?? 1}` });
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
      return codeBlock(token.content.replace(/\n$/, ""), token.info.trim().split(/\s/)[0]);
    case "code_inline":
      return el("code", {}, token.content);
    case "softbreak":
    case "hardbreak":
      return el("br");
    case "hr":
      return el("hr");
    case "image": // never loaded, because its address could carry the conversation to another host
      return link(`${token.attrGet("src")}`, token.content ? `Image: ${token.content}` : "Image");
    default:
      return token.content;
  }
}

/**
 * Only absolute web addresses become links. They open a new tab, because leaving the page would lose the conversation.
 * @param {string} href
 * @param {...string} children
 */
function link(href, ...children) {
  if (!WEB_ADDRESS.test(href)) return el("span", {}, ...children);
  return el("a", { href, title: href, target: "_blank", rel: "noopener noreferrer" }, ...children);
}
