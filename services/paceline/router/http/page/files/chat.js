// Sends questions and records their responses. The history that is sent is the turns that are shown.

import { ApiError, streamChat } from "./api.js";
import { describeComparison } from "./rounds.js";
import { maxTokens, selectedDrafter, selectedModel, state, update, updateSoon } from "./state.js";

/**
 * A comparison runs with speculation and then without, because concurrent runs would slow each other down.
 * @param {string} text
 * @param {string[]} images
 * @param {Model} model
 */
export async function ask(text, images, { paceline: model }) {
  const titles = state.compare ? ["With speculation", "Without speculation"] : [""];
  const runs = titles.map((title) => ({ title, answer: "", reasoning: "", rounds: [], isDone: false }));
  /** @type {Turn} */
  const turn = { text, images, model, runs, outcome: "", hasFailed: false };
  // A model copies an earlier answer to the same question, which any drafter predicts perfectly.
  const isCompared = state.compare && !images.length && !model.base_model;
  const repeated = isCompared ? state.turns.findIndex((earlier) => earlier.text === text) : -1;
  if (repeated >= 0) turn.outcome = "For a fair comparison, the chat was sent as when this was first asked.";
  const body = requestBody(state.turns.slice(0, repeated < 0 ? undefined : repeated), turn);
  const request = new AbortController();
  update({ turns: [...state.turns, turn], request, notice: "", announcement: "Generating a response." });
  let notice = "";
  try {
    await stream(runs[0], body, request.signal);
    if (runs[1]) {
      await stream(runs[1], { ...body, speculation: { mode: "off" } }, request.signal);
      turn.outcome = `${describeComparison(turn)} ${turn.outcome}`.trim();
    }
  } catch (error) {
    turn.hasFailed = !request.signal.aborted;
    turn.outcome = turn.hasFailed ? "The response broke off here." : "Stopped.";
    if (turn.hasFailed) notice = error instanceof ApiError ? error.message : "The page failed. Reload it.";
    if (error instanceof ApiError && error.needsKey) update({ keyForm: "required" });
  }
  if (state.request !== request) return; // a new chat has begun
  update({ request: null, notice: notice || state.notice, announcement: runs[0].answer, ...settle(turn) });
}

/**
 * Ends a turn. A question that got no output at all returns to the message field.
 * @param {Turn} turn
 */
function settle(turn) {
  for (const run of turn.runs) run.isDone = true;
  const [{ answer, reasoning, ending }] = turn.runs;
  if (answer || reasoning || ending) return {};
  const draft = [turn.text, state.draft].filter(Boolean).join("\n\n");
  return { turns: state.turns.slice(0, -1), draft, images: [...turn.images, ...state.images] };
}

/** Ends a turn that was running when the page was left. */
export function recover() {
  const turn = state.turns.at(-1);
  if (!turn?.runs.some((run) => !run.isDone)) return;
  turn.outcome = "Stopped by the reload.";
  update(settle(turn));
}

export function newChat() {
  state.request?.abort();
  update({ turns: [], images: [], request: null, notice: "" });
}

/**
 * @param {Run} run
 * @param {object} body
 * @param {AbortSignal} signal
 */
async function stream(run, body, signal) {
  for await (const { text, reasoning, round, ending } of streamChat(body, state.apiKey, signal)) {
    run.answer += text ?? "";
    run.reasoning += reasoning ?? "";
    run.ending = ending;
    if (ending?.traceId && state.status?.jaeger_url)
      run.traceUrl = `${state.status.jaeger_url}/trace/${ending.traceId}`;
    if (round) run.rounds.push(round);
    updateSoon();
  }
  run.isDone = true;
}

/**
 * @param {Turn[]} history
 * @param {Turn} turn
 */
function requestBody(history, turn) {
  const messages = history.flatMap((one) => [question(one), { role: "assistant", content: one.runs[0].answer }]);
  return {
    model: selectedModel()?.id,
    ...(turn.model.base_model ? { prompt: turn.text } : { messages: [...messages, question(turn)] }),
    max_tokens: maxTokens() ? Number(maxTokens()) : undefined,
    temperature: state.temperature ? Number(state.temperature) : undefined,
    seed: crypto.getRandomValues(new Uint32Array(1))[0], // so that a comparison's two runs give the same text
    speculation: { drafter: selectedDrafter() || undefined, continuations: !state.compare },
  };
}

/** @param {Turn} turn */
function question({ text, images }) {
  const parts = images.map((url) => ({ type: "image_url", image_url: { url } }));
  return { role: "user", content: parts.length ? [...parts, { type: "text", text }] : text };
}
