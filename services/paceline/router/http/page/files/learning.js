// The learning panel: what the learner is doing, and the learned drafter versions, newest first.

import { byId, el, pluralise, setChildren, warning } from "./dom.js";

const NOT_LOADED = "No draft worker has loaded it. Check draft.learn_folder and the draft workers' logs.";

/** @param {Learning | null} learning null hides the panel */
export function showLearning(learning) {
  byId("learning", HTMLElement).hidden = !learning;
  if (!learning) return;
  const { message, pinned, canary, versions } = learning;
  const lines = [el("p", {}, `Learner: ${message || "no status yet"}`)];
  if (pinned) lines.push(el("p", {}, `Pinned to ${pinned}`));
  if (canary) lines.push(el("p", {}, `Canary: ${canary}`));
  const items = versions.map(renderVersion).reverse();
  const list = items.length ? el("ul", {}, ...items) : el("p", {}, "No learned versions yet.");
  setChildren(byId("learning-lines", HTMLElement), [...lines, list]);
}

/** @param {LearnedVersion} version */
function renderVersion({ model_id, state, tenants, held_out_tau, served_tau, workers, reason }) {
  const facts = [
    `τ ${held_out_tau.toFixed(2)} held out${served_tau === null ? "" : `, ${served_tau.toFixed(2)} served`}`,
    tenants.includes("*") ? "all tenants" : `${tenants.length === 1 ? "tenant" : "tenants"} ${tenants.join(", ")}`,
  ];
  if (workers) facts.push(pluralise(workers, "draft worker"));
  const item = el("li", {}, el("strong", {}, model_id), ` ${state.replace("_", " ")}`, el("p", {}, facts.join(" · ")));
  if (reason) item.append(el("p", {}, reason));
  if (!workers && (state === "serving" || state === "canary")) item.append(warning(NOT_LOADED));
  return item;
}
