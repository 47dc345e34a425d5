// Draws the turns. Only the last one can change, and only what is new in it is drawn.

import { copyButton } from "./code.js";
import { byId, el, pluralise, setChildren, setText } from "./dom.js";
import { FormattedText } from "./formatted.js";
import { thumbnail } from "./images.js";
import { statsOf } from "./rounds.js";
import { followOutput } from "./scroll.js";
import { state } from "./state.js";
import { TokenText } from "./text.js";

const list = byId("turns", HTMLElement);
const scrollToEnd = followOutput(byId("conversation", HTMLElement), list);

class RunView {
  #tokens = new TokenText();
  #notes = el("div");
  #summary = el("p", { class: "run-summary" });
  #drawn = { answer: 0, reasoning: 0, rounds: 0 };
  #formatted;
  #run;
  #model;

  /**
   * @param {Run} run
   * @param {Turn["model"]} model
   */
  constructor(run, model) {
    this.#run = run;
    this.#model = model;
    this.#formatted = new FormattedText(!model.base_model);
    const parts = [this.#formatted.element, this.#tokens.element, this.#notes, this.#summary];
    this.element = el("section", { "aria-busy": "true" }, run.title && el("h3", {}, run.title), ...parts);
  }

  draw() {
    if (this.element.ariaBusy === "false") return;
    const { answer, reasoning, rounds, ending, traceUrl, isDone } = this.#run;
    const drawn = this.#drawn;
    this.#formatted.add({ text: answer.slice(drawn.answer), reasoning: reasoning.slice(drawn.reasoning) });
    for (const round of rounds.slice(drawn.rounds)) this.#tokens.add(round);
    this.#drawn = { answer: answer.length, reasoning: reasoning.length, rounds: rounds.length };
    if (!isDone) return;
    this.element.ariaBusy = "false";
    this.#formatted.end();
    if (!rounds.length) this.#tokens.element.append(reasoning, answer);
    const notes = ending ? [describeCutOff(ending, this.#model.context_length, !answer), ...warnings(ending)] : [];
    setChildren(
      this.#notes,
      notes.filter(Boolean).map((note) => el("p", { class: "note", role: "note" }, note)),
    );
    this.#summary.append(
      statsOf(this.#run).summary,
      answer && copyButton("Copy answer", answer, this.#formatted.element),
    );
    if (traceUrl) this.#summary.append(el("a", { href: traceUrl, target: "_blank" }, "View trace"));
  }
}

class TurnView {
  #outcome = el("p", { class: "outcome" });

  /** @param {Turn} turn */
  constructor(turn) {
    this.turn = turn;
    this.runs = turn.runs.map((run) => new RunView(run, turn.model));
    const question = el("p", { class: "prompt" }, ...turn.images.map(thumbnail), turn.text);
    const responses = el("div", { class: "responses" }, ...this.runs.map((run) => run.element));
    this.element = el("article", {}, question, responses, this.#outcome);
  }

  draw() {
    for (const run of this.runs) run.draw();
    setText(this.#outcome, this.turn.outcome);
    this.#outcome.classList.toggle("failed", this.turn.hasFailed);
  }
}

/** @type {TurnView[]} */
const shown = [];

export function drawConversation() {
  const { turns } = state;
  while (shown.length && shown.at(-1)?.turn !== turns[shown.length - 1]) shown.pop()?.element.remove();
  shown.at(-1)?.draw();
  for (const turn of turns.slice(shown.length)) {
    const view = new TurnView(turn);
    view.draw();
    shown.push(view);
    list.append(view.element);
    scrollToEnd();
  }
  byId("welcome", HTMLElement).hidden = turns.length > 0;
  byId("restart", HTMLElement).hidden = !turns.length;
  if (list.dataset.view !== state.view) list.dataset.view = state.view;
}

/**
 * @param {Ending} ending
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

/**
 * A lowered token limit matters only if it is reached, which has its own note.
 * @param {Ending} ending
 */
function warnings(ending) {
  const relevant = ending.warnings.filter(({ param }) => param !== "max_tokens");
  return new Set(relevant.map(({ message }) => message.replace(/^This image/, "An earlier picture")));
}
