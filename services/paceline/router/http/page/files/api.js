// A client for the HTTP API of the router that served this page.

/** A failed request. Its message is for the user, and has a next step. */
export class ApiError extends Error {
  needsKey = false;
}

/**
 * @param {{message?: string, code?: string, param?: string | null}} error as the API reports it
 * @param {number} [status]
 */
function toApiError({ message = "it gave no reason", code, param }, status) {
  const cause = message.replace(`${param}: `, "").replace(/\.$/, "");
  const messages = {
    invalid_api_key: "The server does not know this API key. Enter another one.",
    context_length_exceeded: "This is more than the model can read. Shorten the message, or start a new chat.",
    insufficient_quota: `The budget is used up: ${cause}.`,
    rate_limit_exceeded: "The server is busy, or you have reached a rate limit. Try again in a moment.",
    model_not_found: "This model is no longer served. Choose another under Options.",
  };
  let text = Object.entries(messages).find(([known]) => known === code)?.[1];
  if (status === 413) text = "This chat has become too large to send. Remove a picture, or start a new chat.";
  else if (/image/i.test(cause)) text ??= `A picture was refused: ${cause}. Remove it, or start a new chat.`;
  else if (status === 400) text ??= `The request was refused: ${cause}. Check the message and the options.`;
  return Object.assign(new ApiError(text ?? `The server failed: ${cause}. Try again.`), { needsKey: status === 401 });
}

/**
 * @param {string} apiKey
 * @returns {Promise<Status>}
 */
export async function fetchStatus(apiKey) {
  const response = await fetchApi("internal/status", apiKey, { signal: AbortSignal.timeout(10_000) });
  return response.json().catch(connectionLost);
}

/**
 * Streams a chat or text completion round by round. Throws ApiError if it does not complete.
 * @param {object} request
 * @param {string} apiKey
 * @param {AbortSignal} signal
 * @returns {AsyncGenerator<Chunk, void>}
 */
export async function* streamChat(request, apiKey, signal) {
  const isChat = "messages" in request;
  const body = JSON.stringify({
    ...request,
    stream: true,
    stream_options: { include_provenance: true, include_usage: true }, // the trace id comes with the usage
    reasoning_format: isChat ? "separate" : undefined,
  });
  const path = isChat ? "v1/chat/completions" : "v1/completions";
  const response = await fetchApi(path, apiKey, { method: "POST", body, signal });
  let finishReason = "";
  for await (const data of readEvents(response)) {
    if (data === "[DONE]") return;
    const { error, choices = [], usage, paceline = {} } = JSON.parse(data);
    if (error) throw toApiError(error);
    for (const { delta, text, provenance, finish_reason } of choices) {
      finishReason ||= finish_reason ?? "";
      const round = provenance && { ...provenance, timeMs: performance.now() };
      yield { text: delta?.content ?? text, reasoning: delta?.reasoning_content, round };
    }
    if (!usage) continue;
    const { trace_id: traceId = "", warnings = [] } = paceline;
    const { completion_tokens: outputTokens, total_tokens: totalTokens } = usage;
    yield { ending: { finishReason, outputTokens, totalTokens, traceId, warnings } };
  }
  connectionLost();
}

/** @param {Response} response */
async function* readEvents(response) {
  const reader = response.body?.pipeThrough(new TextDecoderStream()).getReader();
  let buffer = "";
  while (reader) {
    const { done, value } = await reader.read().catch(connectionLost);
    if (done) return;
    const events = (buffer + value).split("\n\n");
    buffer = events.pop() ?? "";
    for (const event of events) if (event.startsWith("data: ")) yield event.slice("data: ".length);
  }
}

/**
 * @param {string} path
 * @param {string} apiKey
 * @param {RequestInit} options
 */
async function fetchApi(path, apiKey, options) {
  const headers = { "content-type": "application/json", ...(apiKey && { authorization: `Bearer ${apiKey}` }) };
  const response = await fetch(path, { ...options, headers, cache: "no-store", credentials: "omit" }).catch(
    connectionLost,
  );
  if (response.ok) return response;
  const body = await response.json().catch(() => null);
  throw toApiError(body?.error ?? {}, response.status);
}

/** @returns {never} */
function connectionLost() {
  throw new ApiError("The connection to the server was lost. Check that it is running, and try again.");
}
