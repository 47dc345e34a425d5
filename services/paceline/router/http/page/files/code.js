// Blocks of code, and the buttons that copy text.

import { el } from "./dom.js";

const FEEDBACK_MS = 2000;

/**
 * @param {string} text
 * @param {string} language empty if it is not known
 */
export function codeBlock(text, language) {
  const code = el("code", {}, text);
  const caption = el("figcaption", {}, el("span", {}, language), copyButton("Copy", text, code));
  return el("figure", {}, caption, el("pre", {}, code));
}

/**
 * @param {string} label
 * @param {string} text
 * @param {Element} element shows the text
 */
export function copyButton(label, text, element) {
  const button = el("button", { type: "button", class: "quiet" }, label);
  button.addEventListener("click", async () => {
    try {
      await navigator.clipboard.writeText(text);
      button.textContent = "Copied";
    } catch {
      getSelection()?.selectAllChildren(element); // browsers offer no clipboard to plain HTTP on another machine
      button.textContent = "Selected";
    }
    setTimeout(() => (button.textContent = label), FEEDBACK_MS);
  });
  return button;
}
