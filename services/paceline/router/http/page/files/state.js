// The page's state. Events change it through `update`, and the views draw from it alone.

const STORAGE_KEY = "paceline"; // in sessionStorage, which ends with the tab

/** @type {SavedState} */
const INITIAL = {
  turns: [],
  draft: "",
  images: [],
  apiKey: "",
  model: "",
  drafter: "",
  temperature: "",
  maxTokens: null,
  compare: false,
  view: "formatted",
  notice: "",
};

/** @type {Readonly<State>} */
export const state = {
  ...INITIAL,
  ...JSON.parse(sessionStorage.getItem(STORAGE_KEY) ?? "{}"),
  request: null,
  numImagesLoading: 0,
  status: null,
  statusError: "",
  replicas: [],
  keyForm: "closed",
  keyError: "",
  showsStats: false,
  announcement: "",
};

/** @type {(() => void)[]} */
export const views = [];
let frame = 0;

/** @param {Partial<State>} changes */
export function update(changes = {}) {
  Object.assign(state, changes);
  cancelAnimationFrame(frame);
  frame = 0;
  for (const draw of views) draw();
}

/** Draws once per frame, for a response that is growing. */
export function updateSoon() {
  frame ||= requestAnimationFrame(() => update());
}

export function selectedModel() {
  const models = state.status?.models ?? [];
  return models.find(({ id }) => id === state.model) ?? models.at(0);
}

export function selectedDrafter() {
  return selectedModel()?.paceline.drafters.includes(state.drafter) ? state.drafter : "";
}

/** A base model rarely stops by itself. */
export function maxTokens() {
  return state.maxTokens ?? (selectedModel()?.paceline.base_model ? "256" : "4096");
}

/** The storage holds a few megabytes. Token sources give way first, then pictures. */
function save() {
  const saved = Object.fromEntries(Object.entries(state).filter(([name]) => name in INITIAL));
  for (const dropped of [[], ["rounds"], ["rounds", "images"]]) {
    if (dropped.includes("images")) saved.notice = "The pictures were too large to survive the reload. Add them again.";
    try {
      const text = JSON.stringify(saved, (name, value) => (dropped.some((one) => one === name) ? [] : value));
      return sessionStorage.setItem(STORAGE_KEY, text);
    } catch {
      sessionStorage.removeItem(STORAGE_KEY);
    }
  }
}

addEventListener("pagehide", save);
document.addEventListener("visibilitychange", () => document.hidden && save()); // a phone may discard a hidden tab
