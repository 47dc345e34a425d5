// One turn of the conversation: the prompt, and one response (two in comparison mode).

import { ApiError, streamChat } from "./api.js";
import { el, setText } from "./dom.js";
import { thumbnail } from "./images.js";
import { SpeculationStats } from "./rounds.js";
import { ResponseText } from "./text.js";

/** One streamed response and its statistics. */
class Run {
  stats = new SpeculationStats();
  #text = new ResponseText();
  #summary = el("p", { class: "run-summary" });
  #jaegerUrl;

  /**
   * @param {string} title empty if the turn has only one response
   * @param {string} jaegerUrl empty if the router knows none
   */
  constructor(title, jaegerUrl) {
    this.#jaegerUrl = jaegerUrl;
    this.element = el(
      "section",
      { "aria-busy": "true" },
      ...(title ? [el("h3", {}, title)] : []),
      this.#text.element,
      this.#summary,
    );
  }

  /**
   * Streams the response into the page. Throws if it fails or is aborted.
   * @param {object} request
   * @param {AbortSignal} signal
   * @param {(stats: SpeculationStats) => void} onUpdate
   */
  async stream(request, signal, onUpdate) {
    let traceId = "";
    try {
      for await (const chunk of streamChat(request, signal, (id) => (traceId = id))) {
        this.#text.add(chunk);
        if (chunk.round) this.stats.add(chunk.round, performance.now());
        onUpdate(this.stats);
      }
    } finally {
      this.#text.end();
      this.element.setAttribute("aria-busy", "false");
      setText(this.#summary, summarise(this.stats));
      if (this.#jaegerUrl && traceId) this.#summary.append(" · ", traceLink(this.#jaegerUrl, traceId));
      onUpdate(this.stats);
    }
  }

  get text() {
    return this.#text.text;
  }
}

/**
 * Sends a prompt and displays the response.
 *
 * Comparison mode runs with speculation and then without, because concurrent runs would slow each other down. Both use
 * the same seed, so that they produce the same text, or the same up to rounding without `identicalText`.
 *
 * @param {HTMLElement} conversation
 * @param {string} prompt
 * @param {{messages: object[], speculation: object}} request
 * @param {{
 *   compare: boolean, identicalText: boolean, images: string[], jaegerUrl: string, signal: AbortSignal,
 *   onUpdate: (stats: SpeculationStats) => void,
 * }} options
 * @returns {Promise<string>} the response text, which is partial if the user stopped it
 */
export async function runTurn(conversation, prompt, request, options) {
  const { compare, identicalText, images, jaegerUrl, signal, onUpdate } = options;
  const [seed] = crypto.getRandomValues(new Uint32Array(1));
  const titles = compare ? ["With speculation", "Without speculation"] : [""];
  const runs = titles.map((title) => new Run(title, jaegerUrl));
  const [first, second] = runs;
  const outcome = el("p", { class: "outcome" });
  const responses = el("div", { class: "responses" }, ...runs.map((run) => run.element));
  const question = el("p", { class: "prompt" }, ...images.map(thumbnail), prompt);
  conversation.append(el("article", {}, question, responses, outcome));
  try {
    await first.stream({ ...request, seed }, signal, onUpdate);
    if (second) {
      await second.stream({ ...request, seed, speculation: { mode: "off" } }, signal, () => onUpdate(first.stats));
      setText(outcome, describeComparison(first, second, identicalText));
    }
  } catch (error) {
    outcome.classList.toggle("failed", !signal.aborted);
    setText(outcome, signal.aborted ? "Stopped." : error instanceof ApiError ? error.message : `${error}`);
    if (!signal.aborted) throw error;
  }
  return first.text;
}

/**
 * The link opens a new tab, because leaving the page would lose the conversation.
 * @param {string} jaegerUrl
 * @param {string} traceId
 */
function traceLink(jaegerUrl, traceId) {
  return el("a", { href: `${jaegerUrl}/trace/${traceId}`, target: "_blank" }, "View trace");
}

/** @param {SpeculationStats} stats */
function summarise({ tokens, rounds, tokensPerSecond }) {
  const parts = [`${tokens} tokens in ${rounds} rounds`];
  if (tokensPerSecond !== null) parts.push(`${tokensPerSecond.toFixed(0)} tokens/s`);
  return tokens ? parts.join(" · ") : "";
}

/**
 * @param {Run} speculative
 * @param {Run} baseline
 * @param {boolean} identicalText whether the model's verifiers claim identical text
 */
function describeComparison(speculative, baseline, identicalText) {
  const observed = speculative.text === baseline.text ? "Identical output" : "Different output";
  const text = identicalText ? observed : `${observed} (lossless up to rounding)`;
  if (!speculative.stats.tokensPerSecond || !baseline.stats.tokensPerSecond) return `${text}.`;
  return `${text}, ${(speculative.stats.tokensPerSecond / baseline.stats.tokensPerSecond).toFixed(2)} times as fast.`;
}
