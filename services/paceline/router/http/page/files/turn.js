// One turn of the conversation: the prompt, and one response (two in comparison mode).

import { ApiError, streamChat } from "./api.js";
import { el, pluralise, setText } from "./dom.js";
import { FormattedText } from "./formatted.js";
import { thumbnail } from "./images.js";
import { SpeculationStats } from "./rounds.js";
import { TokenText } from "./text.js";

/** One streamed response and its statistics. */
class Run {
  stats = new SpeculationStats();
  answer = ""; // without the reasoning
  #hasReasoning = false;
  #tokens = new TokenText();
  #formatted;
  #cutOff = el("p", { class: "cut-off", role: "note" });
  #summary = el("p", { class: "run-summary" });
  #options;

  /**
   * @param {string} title empty if the turn has only one response
   * @param {{isChat: boolean, contextLength: number, jaegerUrl: string}} options jaegerUrl is empty if there is none
   */
  constructor(title, options) {
    this.#options = options;
    this.#formatted = new FormattedText(options.isChat);
    this.element = el(
      "section",
      { "aria-busy": "true" },
      ...(title ? [el("h3", {}, title)] : []),
      this.#formatted.element,
      this.#tokens.element,
      this.#cutOff,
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
    const { contextLength, jaegerUrl } = this.#options;
    let traceId = "";
    /** @param {import("./api.js").Ending} ending */
    const onEnd = (ending) => {
      traceId = ending.traceId;
      setText(this.#cutOff, describeCutOff(ending, contextLength, this.#hasReasoning && !this.answer));
    };
    try {
      for await (const chunk of streamChat(request, signal, onEnd)) {
        this.answer += chunk.text;
        this.#hasReasoning ||= Boolean(chunk.reasoning);
        this.#formatted.add(chunk);
        if (!chunk.round) continue;
        this.#tokens.add(chunk.round);
        this.stats.add(chunk.round, performance.now());
        onUpdate(this.stats);
      }
    } finally {
      this.#formatted.end();
      this.element.setAttribute("aria-busy", "false");
      setText(this.#summary, summarise(this.stats));
      if (jaegerUrl && traceId) this.#summary.append(" · ", traceLink(jaegerUrl, traceId));
      onUpdate(this.stats);
    }
  }

  /** The text of every token, including the reasoning. */
  get text() {
    return this.#tokens.text;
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
 * @param {{messages?: object[], prompt?: string, speculation: object}} request
 * @param {{
 *   compare: boolean, identicalText: boolean, contextLength: number, images: string[], jaegerUrl: string,
 *   signal: AbortSignal, onUpdate: (stats: SpeculationStats) => void,
 * }} options
 * @returns {Promise<string>} the answer, which is partial if the user stopped it
 */
export async function runTurn(conversation, prompt, request, options) {
  const { compare, identicalText, contextLength, images, jaegerUrl, signal, onUpdate } = options;
  const [seed] = crypto.getRandomValues(new Uint32Array(1));
  const titles = compare ? ["With speculation", "Without speculation"] : [""];
  const runs = titles.map((title) => new Run(title, { isChat: "messages" in request, contextLength, jaegerUrl }));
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
  return first.answer;
}

/**
 * The link opens a new tab, because leaving the page would lose the conversation.
 * @param {string} jaegerUrl
 * @param {string} traceId
 */
function traceLink(jaegerUrl, traceId) {
  return el("a", { href: `${jaegerUrl}/trace/${traceId}`, target: "_blank" }, "View trace");
}

/**
 * Returns a note if a limit ended the response, and otherwise an empty string.
 * @param {import("./api.js").Ending} ending
 * @param {number} contextLength
 * @param {boolean} wasReasoning
 */
function describeCutOff({ finishReason, outputTokens, totalTokens }, contextLength, wasReasoning) {
  if (finishReason !== "length") return "";
  const what = wasReasoning ? "Cut off during reasoning, before the answer" : "Cut off";
  return totalTokens >= contextLength
    ? `${what}: the model's context of ${pluralise(contextLength, "token")} is full. Start a new chat.`
    : `${what}: the limit of ${pluralise(outputTokens, "token")} was reached. Raise Max tokens under Options.`;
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
