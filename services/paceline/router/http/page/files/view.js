// The switch between the formatted view and the view of token sources. Every response has both, and CSS shows one.

import { byId } from "./dom.js";

const STORAGE_KEY = "paceline-view";

export function enableViewSwitch() {
  for (const choice of byId("view", HTMLElement).querySelectorAll("input")) {
    if (choice.value === localStorage.getItem(STORAGE_KEY)) choice.checked = true;
    choice.addEventListener("change", () => localStorage.setItem(STORAGE_KEY, choice.value));
  }
}
