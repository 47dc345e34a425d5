// The cluster map: each worker's state, and which draft workers and verifiers share sessions.

import { byId, el, pluralise, setText } from "./dom.js";
import { showGuardrails } from "./guardrails.js";
import { showLearning } from "./learning.js";

const SVG = "http://www.w3.org/2000/svg";
const ROW_HEIGHT = 100; // height of a worker's row in SVG units
const MAX_LINE_SESSIONS = 8; // lines stop getting thicker at this many sessions
const REPLICA_EXPIRY_MS = 10_000;

/**
 * @typedef {import("./api.js").Worker} Worker
 * @typedef {import("./api.js").Lease} Lease
 * @typedef {import("./api.js").Stats} Stats
 */

/**
 * The latest status of each router replica, by process id.
 * Replicas share a port, and each reports only its own requests.
 * @type {Map<number, {stats: Stats, timeMs: number, tokensPerSecond: number}>}
 */
const replicas = new Map();

/** @param {import("./api.js").Status} status */
export function showCluster({ models, pid = 0, stats }) {
  if (!stats?.workers) {
    showClusterMessage(stats ? "The router has not connected to any worker yet." : describePools(models));
    return;
  }
  const cluster = aggregate(pid, /** @type {Stats} */ (stats));
  const drafts = cluster.workers.filter(({ side }) => side === "draft");
  const verifiers = cluster.workers.filter(({ side }) => side === "verifier");
  const parts = [pluralise(cluster.running, "running request"), `${cluster.tokensPerSecond.toFixed(0)} tokens/s`];
  if (cluster.waiting) parts.splice(1, 0, `${cluster.waiting.toLocaleString("en")} waiting`);
  setText(byId("cluster-line", HTMLElement), parts.join(" · "));
  byId("map", HTMLElement).replaceChildren(
    renderPool("Draft workers", drafts, cluster.leases),
    renderLinks(drafts, verifiers, cluster.leases),
    renderPool("Verifiers", verifiers, cluster.leases),
  );
  showWorkerErrors(cluster.workers.filter(({ up }) => !up));
  showGuardrails(stats.guardrails ?? null);
  showLearning(stats.learning ?? null);
}

/**
 * Replaces the map with a message.
 * @param {string} message
 */
export function showClusterMessage(message) {
  setText(byId("cluster-line", HTMLElement), message);
  byId("map", HTMLElement).replaceChildren();
  showWorkerErrors([]);
  showGuardrails(null);
  showLearning(null);
}

/** @param {Worker[]} down */
function showWorkerErrors(down) {
  const messages = down.map(({ address, side, error }) => {
    const cause = error.split(": ").at(-1); // drop gRPC's chain of prefixes
    return `${side === "draft" ? "Draft worker" : "Verifier"} ${address} is down${cause ? `: ${cause}` : "."}`;
  });
  const list = byId("worker-errors", HTMLElement);
  const previous = [...list.children].map(({ textContent }) => textContent);
  if (messages.join("\n") !== previous.join("\n")) list.replaceChildren(...messages.map((text) => el("p", {}, text)));
}

/**
 * Records one replica's status, and sums over all replicas that reported recently.
 * @param {number} pid the replica that reported these stats
 * @param {Stats} stats
 */
function aggregate(pid, stats) {
  const timeMs = performance.now();
  const previous = replicas.get(pid);
  const seconds = stats.uptime_s - (previous?.stats.uptime_s ?? 0);
  const tokens = stats.rounds.committed_tokens - (previous?.stats.rounds.committed_tokens ?? 0);
  replicas.set(pid, { stats, timeMs, tokensPerSecond: previous && seconds > 0 ? tokens / seconds : 0 });
  for (const [other, replica] of replicas) if (timeMs - replica.timeMs > REPLICA_EXPIRY_MS) replicas.delete(other);
  const reports = [...replicas.values()];
  /** @param {(stats: Stats) => number} count */
  const sum = (count) => reports.reduce((total, report) => total + count(report.stats), 0);
  return {
    running: sum(({ under_way }) => under_way),
    waiting: sum(({ waiting }) => waiting),
    tokensPerSecond: reports.reduce((total, { tokensPerSecond }) => total + tokensPerSecond, 0),
    leases: reports.flatMap((report) => report.stats.leases),
    workers: stats.workers.map((worker) => ({
      ...worker,
      sessions: sum(({ workers }) => workers.find(({ address }) => address === worker.address)?.sessions ?? 0),
    })),
  };
}

/**
 * Summarises the worker counts, which are visible without an admin key.
 * @param {import("./api.js").Model[]} models
 */
function describePools(models) {
  const messages = models.map(({ id, paceline: { verifiers, drafts } }) => {
    return `${id}: ${pluralise(verifiers, "verifier")} and ${pluralise(drafts, "draft worker")} up.`;
  });
  return [...messages, "The cluster map requires an admin key."].join(" ");
}

/**
 * @param {string} title
 * @param {Worker[]} workers
 * @param {Lease[]} leases
 */
function renderPool(title, workers, leases) {
  const items = workers.map((worker) => {
    const [state, label] = workerState(worker);
    const partners = leases.filter(({ draft, verifier }) => draft && [draft, verifier].includes(worker.address));
    const others = [...new Set(partners.map(({ draft, verifier }) => (draft === worker.address ? verifier : draft)))];
    const partnerNote = others.length
      ? [el("span", { class: "visually-hidden" }, `, with ${others.join(" and ")}`)]
      : [];
    const name = el("span", { class: "address", title: worker.address }, worker.address);
    return el("li", { "data-state": state }, name, el("span", { class: "state" }, label, ...partnerNote));
  });
  return el("div", { class: "pool" }, el("h3", {}, title), el("ul", {}, ...items));
}

/**
 * @param {Worker} worker
 * @returns {[string, string]} the worker's state and its label
 */
function workerState({ up, leaving, breaker, sessions }) {
  if (!up) return ["down", "down"];
  if (leaving) return ["draining", `draining, ${pluralise(sessions, "lease")}`];
  if (breaker && breaker !== "closed") return ["standby", "standby"]; // it failed, so others are preferred
  return ["up", sessions ? pluralise(sessions, "lease") : "idle"];
}

/**
 * Draws lines between workers that share sessions. The lists give screen readers the same information.
 * @param {Worker[]} drafts
 * @param {Worker[]} verifiers
 * @param {Lease[]} leases
 */
function renderLinks(drafts, verifiers, leases) {
  const svg = document.createElementNS(SVG, "svg");
  const rows = Math.max(drafts.length, verifiers.length);
  svg.setAttribute("viewBox", `0 0 100 ${ROW_HEIGHT * rows}`);
  svg.setAttribute("preserveAspectRatio", "none");
  svg.setAttribute("aria-hidden", "true");
  svg.style.setProperty("--rows", `${rows}`);
  for (const { draft, verifier, sessions } of leases) {
    const [left, right] = [rowCentre(drafts, draft), rowCentre(verifiers, verifier)];
    if (left === null || right === null) continue;
    const line = document.createElementNS(SVG, "path");
    line.setAttribute("d", `M0 ${left} C50 ${left} 50 ${right} 100 ${right}`);
    line.setAttribute("stroke-width", `${1 + Math.min(sessions, MAX_LINE_SESSIONS) / 2}`);
    svg.append(line);
  }
  return svg;
}

/**
 * @param {Worker[]} workers
 * @param {string} address
 */
function rowCentre(workers, address) {
  const row = workers.findIndex((worker) => worker.address === address);
  return row < 0 ? null : ROW_HEIGHT * (row + 0.5);
}
