// The cluster map: each worker's state, and which draft workers and verifiers share sessions.

import { byId, el, pluralise, setChildren, setText } from "./dom.js";
import { showGuardrails } from "./guardrails.js";
import { showLearning } from "./learning.js";
import { state } from "./state.js";

const SVG = "http://www.w3.org/2000/svg";
const ROW_HEIGHT = 100; // height of a worker's row in SVG units
const MAX_LINE_SESSIONS = 8; // lines stop getting thicker at this many sessions

/** @type {object | undefined} */
let drawn;

export function drawCluster() {
  const { status, statusError, replicas } = state;
  const source = statusError ? undefined : replicas;
  if (source && source === drawn) return;
  drawn = source;
  const stats = source?.at(-1)?.stats;
  showGuardrails(stats?.guardrails ?? null);
  showLearning(stats?.learning ?? null);
  showWorkerErrors(stats?.workers.filter(({ up }) => !up) ?? []);
  if (!stats) {
    const idle = status?.stats
      ? "The router has not connected to any worker yet."
      : status && describePools(status.models);
    setText(byId("cluster-line", HTMLElement), statusError || (idle ?? ""));
    return byId("map", HTMLElement).replaceChildren();
  }
  /** @param {(replica: Replica) => number} count */
  const sum = (count) => replicas.reduce((total, replica) => total + count(replica), 0);
  const leases = replicas.flatMap((replica) => replica.stats.leases);
  const workers = stats.workers.map((worker) => ({
    ...worker,
    sessions: sum((replica) => replica.stats.workers.find(({ address }) => address === worker.address)?.sessions ?? 0),
  }));
  const [drafts, verifiers] = ["draft", "verifier"].map((wanted) => workers.filter(({ side }) => side === wanted));
  const parts = [
    pluralise(
      sum((replica) => replica.stats.under_way),
      "running request",
    ),
    `${sum((replica) => replica.tokensPerSecond).toFixed(0)} tokens/s`,
  ];
  const waiting = sum((replica) => replica.stats.waiting);
  if (waiting) parts.splice(1, 0, `${waiting.toLocaleString("en")} waiting`);
  setText(byId("cluster-line", HTMLElement), parts.join(" · "));
  const routers = replicas.length > 1 ? `${replicas.length} routers` : "Router";
  byId("map", HTMLElement).replaceChildren(
    el("p", { class: "router" }, `${routers} at ${location.host}`),
    renderPool("Draft workers", drafts, leases),
    renderLinks(drafts, verifiers, leases),
    renderPool("Verifiers", verifiers, leases),
  );
}

/** @param {ClusterWorker[]} down */
function showWorkerErrors(down) {
  const messages = down.map(({ address, side, error }) => {
    const cause = error.split(": ").at(-1); // drop gRPC's chain of prefixes
    return `${side === "draft" ? "Draft worker" : "Verifier"} ${address} is down${cause ? `: ${cause}` : "."}`;
  });
  setChildren(
    byId("worker-errors", HTMLElement),
    messages.map((text) => el("p", {}, text)),
  );
}

/** @param {Model[]} models */
function describePools(models) {
  const messages = models.map(({ id, paceline: { verifiers, drafts } }) => {
    return `${id}: ${pluralise(verifiers, "verifier")} and ${pluralise(drafts, "draft worker")} up.`;
  });
  return [...messages, "The cluster map requires an admin key."].join(" ");
}

/**
 * @param {string} title
 * @param {ClusterWorker[]} workers
 * @param {Lease[]} leases
 */
function renderPool(title, workers, leases) {
  const items = workers.map((worker) => {
    const [condition, label] = workerState(worker);
    const partners = leases.filter(({ draft, verifier }) => draft && [draft, verifier].includes(worker.address));
    const others = [...new Set(partners.map(({ draft, verifier }) => (draft === worker.address ? verifier : draft)))];
    const partnerNote = others.length
      ? [el("span", { class: "visually-hidden" }, `, with ${others.join(" and ")}`)]
      : [];
    const name = el("span", { class: "address", title: worker.address }, worker.address);
    return el("li", { "data-state": condition }, name, el("span", { class: "state" }, label, ...partnerNote));
  });
  return el("div", { class: "pool" }, el("h3", {}, title), el("ul", {}, ...items));
}

/**
 * @param {ClusterWorker} worker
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
 * @param {ClusterWorker[]} drafts
 * @param {ClusterWorker[]} verifiers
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
 * @param {ClusterWorker[]} workers
 * @param {string} address
 */
function rowCentre(workers, address) {
  const row = workers.findIndex((worker) => worker.address === address);
  return row < 0 ? null : ROW_HEIGHT * (row + 0.5);
}
