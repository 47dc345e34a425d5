// The message field and its options.

import { ask } from "./chat.js";
import { byId, el, setChildren, setText } from "./dom.js";
import { maxTokens, selectedDrafter, selectedModel, state, update } from "./state.js";

export const prompt = byId("prompt", HTMLTextAreaElement);
const send = byId("send", HTMLButtonElement);
const compare = byId("compare", HTMLInputElement);
const options = byId("options", HTMLDetailsElement);
const model = byId("model", HTMLSelectElement);
const drafter = byId("drafter", HTMLSelectElement);
const temperature = byId("temperature", HTMLInputElement);
const tokenLimit = byId("max-tokens", HTMLInputElement);
const viewChoices = byId("view", HTMLElement).querySelectorAll("input");
const isTouch = () => matchMedia("(pointer: coarse)").matches;

/**
 * @param {string} text
 * @param {string[]} images
 * @param {Partial<State>} taken what leaves the message field if the question can be sent
 */
function submit(text, images, taken = {}) {
  if (state.request || !(text.trim() || images.length)) return;
  const selected = selectedModel();
  const invalid = [temperature, tokenLimit].find((field) => !field.validity.valid);
  if (invalid) {
    options.open = true;
    invalid.focus();
    update({ notice: `${invalid.labels?.[0].textContent}: ${invalid.validationMessage}` });
  } else if (state.keyForm === "required") update({ notice: "Enter an API key at the top of the page first." });
  else if (!selected) update({ notice: state.statusError || "No model is served yet. Try again in a moment." });
  else if (state.numImagesLoading) update({ notice: "A picture is still being read. Try again in a moment." });
  else if (images.length && !selected.paceline.takes_images)
    update({ notice: "This model reads only text. Remove the picture." });
  else {
    update(taken);
    ask(text, images, selected);
  }
}

const submitDraft = () => submit(state.draft, state.images, { draft: "", images: [] });

send.addEventListener("click", ({ detail }) => {
  if (detail > 1) return; // the second half of a double click would undo the first
  if (state.request) state.request.abort();
  else submitDraft();
});

prompt.addEventListener("keydown", (event) => {
  if (event.key !== "Enter" || event.shiftKey || event.isComposing || isTouch()) return;
  event.preventDefault();
  submitDraft();
});

byId("welcome", HTMLElement).addEventListener("click", ({ target }) => {
  if (!(target instanceof HTMLButtonElement)) return;
  (isTouch() ? send : prompt).focus(); // the example is about to be hidden
  submit(target.textContent, []);
});

prompt.addEventListener("input", () => update({ draft: prompt.value }));
compare.addEventListener("input", () => update({ compare: compare.checked }));
model.addEventListener("input", () => update({ model: model.value }));
drafter.addEventListener("input", () => update({ drafter: drafter.value }));
temperature.addEventListener("input", () => update({ temperature: temperature.value }));
tokenLimit.addEventListener("input", () => update({ maxTokens: tokenLimit.value }));
for (const choice of viewChoices) choice.addEventListener("input", () => update({ view: choice.value }));

document.addEventListener("pointerdown", ({ target }) => {
  if (target instanceof Node && !options.contains(target)) options.open = false;
});

options.addEventListener("keydown", ({ key }) => {
  if (key !== "Escape") return;
  options.open = false;
  options.querySelector("summary")?.focus();
});

export function drawComposer() {
  const selected = selectedModel();
  const { base_model: isBase = false, identical_text: isIdentical = true, drafters = [] } = selected?.paceline ?? {};
  /** @param {string} value */
  const option = (value) => el("option", { value }, value || "automatic");
  setChildren(model, state.status?.models.map(({ id }) => option(id)) ?? []);
  setChildren(drafter, ["", ...drafters].map(option));
  setValue(model, selected?.id ?? "");
  setValue(drafter, selectedDrafter());
  setValue(temperature, state.temperature);
  setValue(tokenLimit, maxTokens());
  setValue(prompt, state.draft);
  compare.checked = state.compare;
  for (const choice of viewChoices) choice.checked = choice.value === state.view;
  prompt.placeholder = isBase ? "Begin a text" : "Ask something";
  setText(send, state.request ? "Stop" : "Send");
  setText(byId("notice", HTMLElement), state.notice);
  setText(byId("model-name", HTMLElement), selected?.id ?? (state.status ? "no model is served yet" : ""));
  byId("claim-identical", HTMLElement).hidden = !isIdentical;
  byId("claim-rounding", HTMLElement).hidden = isIdentical;
  byId("examples", HTMLElement).hidden = isBase;
  byId("base-model", HTMLElement).hidden = !isBase;
}

/**
 * Assigning even the same value would move the caret.
 * @param {{value: string}} field
 * @param {string} value
 */
function setValue(field, value) {
  if (field.value !== value) field.value = value;
}
