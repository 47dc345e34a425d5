// A client for the HTTP API of the router that served this page.

const STORAGE_KEY = "paceline-api-key"; // in sessionStorage, so it is kept until the tab is closed

/** A failed API request. */
export class ApiError extends Error {
  /**
   * @param {string} message
   * @param {number} status the HTTP status; 0 if there is none
   */
  constructor(message, status = 0) {
    super(message);
    this.status = status;
  }
}

/** The API key in use; empty for none. */
export const apiKey = {
  get: () => sessionStorage.getItem(STORAGE_KEY) ?? "",
  /** @param {string} value */
  set: (value) => sessionStorage.setItem(STORAGE_KEY, value),
};

/**
 * @typedef {{
 *   id: string,
 *   paceline: {
 *     context_length: number, drafters: string[], verifiers: number, drafts: number, identical_text: boolean,
 *     base_model?: boolean, takes_images?: boolean,
 *   },
 * }} Model
 * @typedef {{
 *   address: string, side: "verifier" | "draft", up: boolean, leaving: boolean, error: string, sessions: number,
 *   breaker: string,
 * }} Worker
 * @typedef {{verifier: string, draft: string, sessions: number}} Lease
 * @typedef {{
 *   version: string, refusal: string, shared: boolean, unavailable: ("redis" | "folder")[],
 *   fired: {rule: string, state: string, scope: Record<string, string>, message: string, dry_run: boolean}[],
 *   canaries: {candidate: string, incumbent: string, state: string, share: number, message: string, dry_run: boolean}[],
 * }} Guardrails
 * @typedef {{
 *   model_id: string, state: "serving" | "canary" | "superseded" | "rolled_back" | "corrupt", tenants: string[],
 *   held_out_tau: number, reason: string, served_tau: number | null, workers: number,
 * }} LearnedVersion
 * @typedef {{message: string, pinned: string, canary: string, versions: LearnedVersion[]}} Learning
 * @typedef {{
 *   under_way: number, waiting: number, workers: Worker[], leases: Lease[], rounds: {committed_tokens: number},
 *   uptime_s: number, guardrails: Guardrails | null, learning?: Learning,
 * }} Stats
 * @typedef {{
 *   models: Model[], jaeger_url?: string, pid?: number, stats?: Partial<Stats>,
 * }} Status only admin keys get pid and stats
 *
 * @typedef {{
 *   index: number, token_ids: number[], texts: string[] | null, sources: Source[], proposer_model_id: string,
 *   verifier_model_id: string, drafter: string, round_id: number, drafted: number, verified: number, accepted: number,
 *   confidence: number[],
 * }} Round
 * @typedef {"accepted" | "corrected" | "bonus" | "target_only"} Source
 * @typedef {{text: string, reasoning: string, round: Round | null}} Chunk
 * @typedef {{
 *   finishReason: string, outputTokens: number, totalTokens: number, traceId: string,
 * }} Ending traceId is empty unless the request is traced
 */

/**
 * @param {AbortSignal} [signal]
 * @returns {Promise<Status>}
 */
export async function fetchStatus(signal) {
  return (await fetchApi("internal/status", { signal })).json();
}

/**
 * Streams a chat or text completion round by round. Throws ApiError if it does not complete.
 * @param {object} request
 * @param {AbortSignal} signal
 * @param {(ending: Ending) => void} onEnd called if the response completes
 * @returns {AsyncGenerator<Chunk, void>}
 */
export async function* streamChat(request, signal, onEnd) {
  const streamOptions = { include_provenance: true, include_usage: true }; // the trace id comes with the usage
  const isChat = "messages" in request;
  // The router knows each model's reasoning markers. The provenance has the text of every token, including those.
  const format = isChat ? { reasoning_format: "separate" } : {};
  const options = { stream: true, stream_options: streamOptions, ...format };
  const body = JSON.stringify({ ...request, ...options });
  const headers = { "content-type": "application/json" };
  const path = isChat ? "v1/chat/completions" : "v1/completions";
  const response = await fetchApi(path, { method: "POST", body, headers, signal });
  let finishReason = "";
  for await (const data of readEvents(response)) {
    if (data === "[DONE]") return;
    const { error, choices = [], usage, paceline } = JSON.parse(data);
    if (error) throw new ApiError(error.message);
    for (const { delta, text, provenance, finish_reason } of choices) {
      finishReason ||= finish_reason ?? "";
      yield {
        text: delta?.content ?? text ?? "",
        reasoning: delta?.reasoning_content ?? "",
        round: provenance ?? null,
      };
    }
    if (!usage) continue;
    const traceId = paceline?.trace_id ?? "";
    onEnd({ finishReason, outputTokens: usage.completion_tokens, totalTokens: usage.total_tokens, traceId });
  }
  throw new ApiError("The connection closed before the response was complete.");
}

/**
 * Yields the data of each server-sent event.
 * @param {Response} response
 */
async function* readEvents(response) {
  if (!response.body) return;
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let buffer = "";
  for (;;) {
    const { done, value } = await reader.read();
    if (done) return;
    const events = (buffer + value).split("\n\n");
    buffer = events.pop() ?? "";
    for (const event of events) yield event.replace(/^data: /, "");
  }
}

/**
 * @param {string} path
 * @param {RequestInit} options
 */
async function fetchApi(path, options) {
  const headers = new Headers(options.headers);
  if (apiKey.get()) headers.set("authorization", `Bearer ${apiKey.get()}`);
  let response;
  try {
    response = await fetch(path, { ...options, headers, cache: "no-store", credentials: "omit" });
  } catch (error) {
    if (options.signal?.aborted) throw error;
    throw new ApiError("Cannot reach the router.");
  }
  if (response.ok) return response;
  const body = await response.json().catch(() => null);
  throw new ApiError(body?.error?.message ?? `The router returned HTTP status ${response.status}.`, response.status);
}
