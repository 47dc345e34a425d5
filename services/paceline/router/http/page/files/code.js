// A block of code with a button that copies it.

import { el } from "./dom.js";

const FEEDBACK_MS = 2000;

/**
 * @param {string} text
 * @param {string} language empty if it is not known
 */
export function codeBlock(text, language) {
  const code = el("code", {}, text);
  const button = el("button", { type: "button", class: "quiet" }, "Copy");
  button.addEventListener("click", async () => {
    try {
      await navigator.clipboard.writeText(text);
      button.textContent = "Copied";
    } catch {
      getSelection()?.selectAllChildren(code); // browsers offer no clipboard to plain HTTP on another machine
      button.textContent = "Selected";
    }
    setTimeout(() => (button.textContent = "Copy"), FEEDBACK_MS);
  });
  return el("figure", {}, el("figcaption", {}, el("span", {}, language), button), el("pre", {}, code));
}
