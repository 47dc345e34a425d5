// The formatted view of a response: its reasoning and its answer, rendered as they stream in.

import { el } from "./dom.js";
import { renderBlocks } from "./markdown.js";

// More text can still join the last block to the one before it, as when "2" becomes the list item "2.".
const OPEN_BLOCKS = 2;
const MIN_DELAY_MS = 30;
const CHARACTERS_PER_MS = 50; // the most that is rendered again, on average

/**
 * Markdown that grows at its end. Finished blocks are rendered once. The open ones are rendered again, less often the
 * longer they are, so that the work per second is bounded however long the text gets.
 */
class MarkdownStream {
  element = el("div", { class: "markdown" });
  #source = ""; // of the open blocks
  /** @type {Element[]} */
  #open = [];
  /** @type {number | undefined} */
  #timer;

  /** @param {string} text */
  append(text) {
    this.#source += text;
    this.#timer ??= setTimeout(() => this.flush(), Math.max(MIN_DELAY_MS, this.#source.length / CHARACTERS_PER_MS));
  }

  flush() {
    if (this.#timer === undefined) return;
    clearTimeout(this.#timer);
    this.#timer = undefined;
    const blocks = renderBlocks(this.#source);
    for (const [index, block] of blocks.entries()) {
      const shown = this.#open[index];
      if (shown?.isEqualNode(block.element))
        block.element = shown; // keeps the selection and the scroll position
      else if (shown) shown.replaceWith(block.element);
      else this.element.append(block.element);
    }
    for (const merged of this.#open.slice(blocks.length)) merged.remove();
    const open = blocks.slice(-OPEN_BLOCKS);
    this.#open = open.map(({ element }) => element);
    const lines = this.#source.split(/(?<=\n|\r(?!\n))/);
    this.#source = lines.slice(open[0]?.line ?? 0).join("");
  }
}

export class FormattedText {
  element = el("div", { class: "formatted" });
  #answer = new MarkdownStream();
  #reasoning = new MarkdownStream();
  #details = el("details", { class: "reasoning", open: "" }, el("summary", {}, "Reasoning"), this.#reasoning.element);
  #hasAnswer = false;
  #isMarkdown;

  /** @param {boolean} isMarkdown false for the continuation of a text, which may be source code without a fence */
  constructor(isMarkdown) {
    this.#isMarkdown = isMarkdown;
    this.element.classList.toggle("verbatim", !isMarkdown);
  }

  /** @param {Chunk} chunk */
  add({ text, reasoning }) {
    if (!this.#isMarkdown) {
      if (text) this.element.append(text);
      return;
    }
    if (reasoning) {
      if (!this.#details.parentNode) this.element.prepend(this.#details);
      this.#reasoning.append(reasoning);
    }
    if (!text) return;
    if (!this.#hasAnswer) {
      this.#hasAnswer = true;
      this.#details.open = false;
      this.element.append(this.#answer.element);
    }
    this.#answer.append(text);
  }

  end() {
    this.#reasoning.flush();
    this.#answer.flush();
  }
}
