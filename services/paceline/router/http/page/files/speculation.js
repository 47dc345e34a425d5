// The statistics of the latest response.

import { byId, el, setChildren, setText } from "./dom.js";
import { statsOf } from "./rounds.js";
import { state } from "./state.js";

const MAX_POSITIONS = 12; // that fit the panel

export function drawSpeculation() {
  const run = state.turns.at(-1)?.runs[0];
  const stats = run?.rounds.length ? statsOf(run) : null;
  const figures = {
    tau: stats?.tau?.toFixed(2),
    speed: stats?.tokensPerSecond?.toFixed(0),
    "count-accepted": stats?.sources.accepted,
    "count-corrected": stats?.sources.corrected,
    "count-target": stats && stats.sources.bonus + stats.sources.target_only,
  };
  for (const [id, figure] of Object.entries(figures)) setText(byId(id, HTMLElement), `${figure ?? "–"}`);
  const bars = (stats?.positions ?? []).slice(0, MAX_POSITIONS).map(({ evaluated, accepted }) => {
    const bar = el("span", { class: "bar" });
    bar.style.setProperty("--fraction", `${accepted / evaluated}`);
    return el("li", {}, `${Math.round((100 * accepted) / evaluated)}`, bar);
  });
  setChildren(byId("positions", HTMLElement), bars);
}
