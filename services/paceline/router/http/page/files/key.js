// The form for the API key. Only the user's own actions close it or move the focus.

import { fetchStatus } from "./api.js";
import { prompt } from "./composer.js";
import { byId, setText } from "./dom.js";
import { state, update } from "./state.js";
import { pollStatus } from "./status.js";

const form = byId("key-form", HTMLFormElement);
const field = byId("key", HTMLInputElement); // it keeps a key that is not yet accepted, which is never stored
const change = byId("change-key", HTMLButtonElement);
const cancel = byId("cancel-key", HTMLButtonElement);

form.addEventListener("submit", async (event) => {
  event.preventDefault();
  const apiKey = field.value.trim();
  if (/[^ -~]/.test(apiKey)) {
    return update({ keyError: "This key has a character that no key has, such as a long dash. Copy it again." });
  }
  try {
    const status = await fetchStatus(apiKey);
    if (field.value.trim() !== apiKey) return; // the user has typed on
    const hadFocus = form.contains(document.activeElement);
    update({ apiKey, status, notice: "" });
    close(hadFocus ? prompt : null);
    pollStatus();
  } catch (error) {
    update({ keyError: /** @type {Error} */ (error).message });
  }
});

/** @param {HTMLElement | null} next takes the focus */
function close(next) {
  field.value = "";
  update({ keyForm: "closed", keyError: "" });
  next?.focus();
}

change.addEventListener("click", () => {
  update({ keyForm: "optional" });
  field.focus();
});
cancel.addEventListener("click", () => close(change));

export function drawKeyForm() {
  form.hidden = state.keyForm === "closed";
  cancel.hidden = state.keyForm !== "optional";
  change.hidden = !form.hidden || !state.apiKey;
  field.ariaInvalid = `${Boolean(state.keyError)}`;
  setText(byId("key-error", HTMLElement), state.keyError);
}
