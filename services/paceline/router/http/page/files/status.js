// Polls the cluster's status while the page is visible.

import { fetchStatus } from "./api.js";
import { state, update } from "./state.js";

const INTERVAL_MS = 2000;
const BUSY_INTERVAL_MS = 500; // while a response is streaming
const REPLICA_EXPIRY_MS = 10_000;

/** @type {number | undefined} */
let timer;

export async function pollStatus() {
  const { apiKey } = state;
  const result = await fetchStatus(apiKey).catch((/** @type {import("./api.js").ApiError} */ error) => error);
  if (apiKey !== state.apiKey) return; // the new key has its own poll
  clearTimeout(timer);
  if (!(result instanceof Error)) update({ status: result, statusError: "", replicas: withReport(result) });
  else if (!result.needsKey) update({ statusError: result.message });
  else return update({ keyForm: "required", keyError: state.keyError || (apiKey && result.message) });
  if (!document.hidden) timer = setTimeout(pollStatus, state.request ? BUSY_INTERVAL_MS : INTERVAL_MS);
}

/**
 * Returns the replicas that reported recently, with this report last.
 * @param {Status} status
 */
function withReport({ pid = 0, stats: reported }) {
  if (!reported?.workers) return [];
  const stats = /** @type {Stats} */ (reported);
  const timeMs = performance.now();
  const previous = state.replicas.find((replica) => replica.pid === pid)?.stats ?? stats;
  const seconds = stats.uptime_s - previous.uptime_s;
  const tokensPerSecond =
    seconds > 0 ? (stats.rounds.committed_tokens - previous.rounds.committed_tokens) / seconds : 0;
  const others = state.replicas.filter((other) => other.pid !== pid && timeMs - other.timeMs < REPLICA_EXPIRY_MS);
  return [...others, { pid, stats, timeMs, tokensPerSecond }];
}

document.addEventListener("visibilitychange", () => {
  if (!document.hidden && state.keyForm !== "required") pollStatus();
});
