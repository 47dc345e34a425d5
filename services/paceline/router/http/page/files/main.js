// Entry point: handles the chat form and the API key, and polls the cluster status.

import { ApiError, apiKey, fetchStatus } from "./api.js";
import { showCluster, showClusterMessage } from "./cluster.js";
import { byId, el, setText } from "./dom.js";
import { contentOf, enableImages, hasImages, setImages, takeImages } from "./images.js";
import { followOutput } from "./scroll.js";
import { enableTokenCard } from "./text.js";
import { runTurn } from "./turn.js";
import { enableViewSwitch } from "./view.js";

const POLL_INTERVAL_MS = 2000;
const BUSY_POLL_INTERVAL_MS = 500; // while a response is streaming
const POLL_TIMEOUT_MS = 10_000;

const conversation = byId("conversation", HTMLElement);
const composer = byId("composer", HTMLFormElement);
const prompt = byId("prompt", HTMLTextAreaElement);
const send = byId("send", HTMLButtonElement);
const compare = byId("compare", HTMLInputElement);
const restart = byId("restart", HTMLButtonElement);
const keyForm = byId("key-form", HTMLFormElement);
const keyField = byId("key", HTMLInputElement);
const keyError = byId("key-error", HTMLElement);
const changeKey = byId("change-key", HTMLButtonElement);
const modelField = byId("model", HTMLSelectElement);
const drafterField = byId("drafter", HTMLSelectElement);
const options = byId("options", HTMLDetailsElement);
const statsPanel = byId("stats", HTMLElement);
const toggleStats = byId("toggle-stats", HTMLButtonElement);
const welcome = byId("welcome", HTMLElement);

/** @type {{role: string, content: string | object[]}[]} */
let messages = [];
/** @type {AbortController | null} aborts the running request */
let activeRequest = null;
/** @type {import("./api.js").Model[]} */
let models = [];
let jaegerUrl = "";

// Chat ----------------------------------------------------------------------------------------------------------------

/** @param {string} text */
async function sendPrompt(text) {
  const controller = new AbortController();
  activeRequest = controller;
  const images = isBaseModel() ? [] : takeImages();
  const turns = [...messages, { role: "user", content: contentOf(text, images) }];
  welcome.hidden = true;
  prompt.value = "";
  setText(send, "Stop");
  setText(byId("announcement", HTMLElement), "Generating a response.");
  pollStatus();
  const turnOptions = {
    compare: compare.checked,
    identicalText: claimsIdenticalText(),
    contextLength: selectedModel()?.paceline.context_length ?? Infinity,
    images,
    jaegerUrl,
    signal: controller.signal,
    onUpdate: showSpeculation,
  };
  const input = isBaseModel() ? { prompt: text } : { messages: turns };
  const response = runTurn(conversation, text, { ...requestOptions(), ...input }, turnOptions);
  const stopFollowing = followOutput(conversation);
  try {
    const content = await response;
    if (activeRequest === controller && input.messages) messages = [...turns, { role: "assistant", content }];
    setText(byId("announcement", HTMLElement), content);
  } catch (error) {
    setText(byId("announcement", HTMLElement), error instanceof ApiError ? error.message : "The request failed.");
    prompt.value ||= text;
    if (!hasImages()) setImages(images);
    if (error instanceof ApiError && error.status === 401) askForKey(error.message);
  } finally {
    if (activeRequest === controller) {
      activeRequest = null;
      setText(send, "Send");
    }
    restart.hidden = false;
    stopFollowing();
  }
}

/** Reads the request options from the form. */
function requestOptions() {
  const temperature = byId("temperature", HTMLInputElement).valueAsNumber;
  return {
    model: modelField.value,
    max_tokens: byId("max-tokens", HTMLInputElement).valueAsNumber,
    ...(Number.isNaN(temperature) ? {} : { temperature }),
    speculation: drafterField.value ? { drafter: drafterField.value } : {},
  };
}

composer.addEventListener("submit", (event) => {
  event.preventDefault();
  if (!activeRequest && (prompt.value.trim() || hasImages())) sendPrompt(prompt.value.trim());
});

send.addEventListener("click", (event) => {
  if (!activeRequest) return;
  event.preventDefault();
  activeRequest.abort();
});

prompt.addEventListener("keydown", (event) => {
  const wantsNewline = event.shiftKey || event.isComposing || matchMedia("(pointer: coarse)").matches;
  if (event.key !== "Enter" || wantsNewline) return;
  event.preventDefault();
  composer.requestSubmit(activeRequest ? null : send);
});

welcome.addEventListener("click", (event) => {
  if (event.target instanceof HTMLButtonElement && !activeRequest) sendPrompt(event.target.textContent ?? "");
});

document.addEventListener("pointerdown", ({ target }) => {
  if (target instanceof Node && !options.contains(target)) options.open = false;
});

options.addEventListener("keydown", ({ key }) => {
  if (key === "Escape") options.open = false;
});

restart.addEventListener("click", () => {
  activeRequest?.abort();
  activeRequest = null;
  messages = [];
  setText(send, "Send");
  conversation.replaceChildren(welcome);
  welcome.hidden = false;
  restart.hidden = true;
  prompt.focus();
});

// Statistics ----------------------------------------------------------------------------------------------------------

/** @param {import("./rounds.js").SpeculationStats} stats */
function showSpeculation({ tau, tokensPerSecond, sources, positions }) {
  setText(byId("tau", HTMLElement), tau === null ? "–" : tau.toFixed(2));
  setText(byId("speed", HTMLElement), tokensPerSecond === null ? "–" : tokensPerSecond.toFixed(0));
  setText(byId("count-accepted", HTMLElement), `${sources.accepted}`);
  setText(byId("count-corrected", HTMLElement), `${sources.corrected}`);
  setText(byId("count-target", HTMLElement), `${sources.bonus + sources.target_only}`);
  const bars = positions.map(({ evaluated, accepted }) => {
    const bar = el("span", { class: "bar" });
    bar.style.setProperty("--fraction", `${accepted / evaluated}`);
    return el("li", {}, `${Math.round((100 * accepted) / evaluated)}`, bar);
  });
  byId("positions", HTMLElement).replaceChildren(...bars);
}

toggleStats.addEventListener("click", () => {
  const shown = statsPanel.classList.toggle("shown");
  toggleStats.setAttribute("aria-expanded", `${shown}`);
});

// Cluster -------------------------------------------------------------------------------------------------------------

/** @type {number | undefined} */
let timer;

/** Fetches the cluster status now, and then periodically while the page is visible. */
async function pollStatus() {
  clearTimeout(timer);
  try {
    const status = await fetchStatus(AbortSignal.timeout(POLL_TIMEOUT_MS));
    showCluster(status);
    updateModels(status.models);
    jaegerUrl = status.jaeger_url ?? "";
    if (!keyForm.hidden) acceptKey();
  } catch (error) {
    if (error instanceof ApiError && error.status === 401) {
      askForKey(apiKey.get() ? error.message : "");
      return; // polling resumes when a key is submitted
    }
    showClusterMessage(error instanceof ApiError ? error.message : "Cannot reach the router.");
    if (!(error instanceof ApiError || error instanceof DOMException)) reportError(error); // a bug
  }
  clearTimeout(timer);
  if (!document.hidden) timer = setTimeout(pollStatus, activeRequest ? BUSY_POLL_INTERVAL_MS : POLL_INTERVAL_MS);
}

document.addEventListener("visibilitychange", () => {
  if (!document.hidden && keyForm.hidden) pollStatus();
});

/** @param {import("./api.js").Model[]} served */
function updateModels(served) {
  if (JSON.stringify(served) === JSON.stringify(models)) return;
  models = served;
  setOptions(
    modelField,
    served.map(({ id }) => [id, id]),
  );
  showModel();
}

function selectedModel() {
  return models.find(({ id }) => id === modelField.value);
}

/** A model without a chat template continues each text by itself. */
function isBaseModel() {
  return selectedModel()?.paceline.base_model ?? false;
}

function claimsIdenticalText() {
  return selectedModel()?.paceline.identical_text ?? true;
}

function showModel() {
  const model = selectedModel();
  byId("claim-identical", HTMLElement).hidden = !claimsIdenticalText();
  byId("claim-rounding", HTMLElement).hidden = claimsIdenticalText();
  byId("examples", HTMLElement).hidden = isBaseModel();
  byId("base-model", HTMLElement).hidden = !isBaseModel();
  byId("attach", HTMLElement).hidden = !model?.paceline.takes_images;
  prompt.placeholder = isBaseModel() ? "Begin a text" : "Ask something";
  // A base model rarely stops by itself. This leaves a value that the user has entered alone.
  byId("max-tokens", HTMLInputElement).defaultValue = isBaseModel() ? "256" : "4096";
  setText(byId("model-name", HTMLElement), model?.id ?? "no model is served yet");
  setOptions(drafterField, [["", "automatic"], ...(model?.paceline.drafters ?? []).map((name) => [name, name])]);
}

modelField.addEventListener("change", showModel);

/**
 * Replaces a select's options, and keeps the selection if it still exists.
 * @param {HTMLSelectElement} field
 * @param {string[][]} pairs value and text
 */
function setOptions(field, pairs) {
  const selected = field.value;
  field.replaceChildren(...pairs.map(([value, text]) => el("option", { value }, text)));
  if (pairs.some(([value]) => value === selected)) field.value = selected;
}

// API key -------------------------------------------------------------------------------------------------------------

/** @param {string} reason the error for the current key; empty if there is none */
function askForKey(reason) {
  keyForm.hidden = false;
  changeKey.hidden = true;
  setText(keyError, reason ? `${reason}. Try another key.` : "");
  keyField.setAttribute("aria-invalid", `${Boolean(reason)}`);
  keyField.focus();
}

function acceptKey() {
  keyForm.hidden = true;
  changeKey.hidden = false;
  keyField.value = "";
  prompt.focus();
}

keyForm.addEventListener("submit", (event) => {
  event.preventDefault();
  apiKey.set(keyField.value.trim());
  setText(keyError, "");
  pollStatus();
});

changeKey.addEventListener("click", () => askForKey(""));

enableTokenCard(conversation);
enableImages();
enableViewSwitch();
changeKey.hidden = !apiKey.get();
pollStatus();
