// The guardrails panel: the rules in force, the rules that have fired and the canaries.

import { byId, el, pluralise, setChildren, warning } from "./dom.js";

const STORE_FAILURES = {
  redis: "Redis is unavailable, so this router decides alone.",
  folder: "The state folder cannot be written.",
};

/** @param {Guardrails | null} guardrails null hides the panel */
export function showGuardrails(guardrails) {
  byId("guardrails", HTMLElement).hidden = !guardrails;
  if (!guardrails) return;
  const { version, refusal, unavailable, fired, canaries } = guardrails;
  const lines = [
    el("p", {}, `${version || "No rules"} · ${pluralise(fired.length, "rule")} fired`),
    ...(refusal ? [warning(`The rules file is refused: ${refusal}`)] : []),
    ...unavailable.map((store) => warning(STORE_FAILURES[store])),
    ...fired.map((rule) => {
      const scope = Object.entries(rule.scope).filter(([, value]) => value !== "*");
      const target = scope.map((pair) => pair.join(" ")).join(", ");
      return warning(`Rule ${rule.rule} ${describeState(rule)} for ${target}: ${rule.message}`);
    }),
    ...canaries.map((canary) => {
      const split = `${Math.round(100 * canary.share)}% of sessions against ${canary.incumbent}`;
      const text = `Canary ${canary.candidate} ${describeState(canary)}, ${split}: ${canary.message}`;
      return canary.state === "rolled_back" ? warning(text) : el("p", {}, text);
    }),
  ];
  setChildren(byId("guardrail-lines", HTMLElement), lines);
}

/** @param {{state: string, dry_run: boolean}} guardrail */
function describeState({ state, dry_run }) {
  return `${state.replace("_", " ")}${dry_run ? " (dry run)" : ""}`;
}
