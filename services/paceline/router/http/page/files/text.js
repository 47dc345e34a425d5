// The view of token sources: every token of a response styled by its source, and the card that shows a token's details.

import { byId, el } from "./dom.js";
import { describeToken } from "./rounds.js";

const MARGIN_PX = 8; // between the card and the edge of the window

/** @type {WeakMap<Element, import("./rounds.js").Token>} */
const tokens = new WeakMap();

export class TokenText {
  element = el("div", {
    class: "text",
    tabindex: "0",
    role: "group",
    "aria-label": "Response",
    "aria-describedby": "token-keys",
  });

  /** @param {Round} round */
  add(round) {
    const group = el("span", { class: "round" });
    for (const [offset, text] of (round.texts ?? []).entries()) {
      if (!text) continue; // part of a character, which a later token completes
      // Underlined whitespace would look like underscores.
      const word = text.trim() || text;
      const start = text.indexOf(word);
      const element = el("span", { class: `token ${round.sources[offset]}${word.trim() ? "" : " blank"}` }, word);
      tokens.set(element, { round, offset });
      (group.hasChildNodes() ? group : this.element).append(text.slice(0, start));
      group.append(element, text.slice(start + word.length));
    }
    this.element.append(group);
  }
}

/**
 * Shows the card for the token that is hovered, tapped or selected with the arrow keys.
 * @param {HTMLElement} conversation
 */
export function enableTokenCard(conversation) {
  const card = byId("card", HTMLElement);
  /** @type {Element | null} */
  let current = null;

  /** @param {EventTarget | null} target */
  const show = (target) => {
    const token = target instanceof Element ? tokens.get(target) : undefined;
    if (target === current) return;
    current?.classList.remove("current");
    current = token && target instanceof Element ? target : null;
    card.hidden = !current;
    if (!token || !current) return;
    current.classList.add("current");
    const rows = describeToken(token).map(([name, value]) => el("div", {}, el("dt", {}, name), el("dd", {}, value)));
    card.replaceChildren(el("p", {}, (current.textContent ?? "").trim() || "whitespace"), el("dl", {}, ...rows));
    positionCard(card, current);
  };

  conversation.addEventListener("pointerover", (event) => show(event.target));
  conversation.addEventListener("pointerleave", () => show(null));
  conversation.addEventListener("click", (event) => show(event.target));
  conversation.addEventListener("focusout", () => show(null));
  conversation.addEventListener(
    "scroll",
    () => {
      if (!current) return;
      const token = current.getBoundingClientRect();
      const viewport = conversation.getBoundingClientRect();
      if (token.bottom > viewport.top && token.top < viewport.bottom) positionCard(card, current);
      else show(null);
    },
    { passive: true },
  );
  conversation.addEventListener("keydown", (event) => {
    const text = event.target;
    if (event.key === "Escape") show(null);
    if (!(text instanceof HTMLElement) || !text.matches(".text") || event.ctrlKey || event.altKey || event.metaKey)
      return;
    const elements = [...text.querySelectorAll(".token")];
    const index = current ? elements.indexOf(current) : -1;
    const next = {
      ArrowRight: index + 1,
      ArrowLeft: index < 0 ? elements.length - 1 : index - 1,
      Home: 0,
      End: elements.length - 1,
    }[event.key];
    if (next === undefined) return;
    event.preventDefault();
    if (!elements[next]) return; // already at the first or last token
    elements[next].scrollIntoView({ block: "nearest" });
    show(elements[next]);
  });
}

/**
 * Positions the card below an element, or above it if it does not fit.
 * @param {HTMLElement} card
 * @param {Element} element
 */
function positionCard(card, element) {
  const rect = element.getClientRects()[0] ?? element.getBoundingClientRect();
  const left = Math.min(rect.left, innerWidth - card.offsetWidth - MARGIN_PX);
  const below = rect.bottom + MARGIN_PX;
  const top = below + card.offsetHeight < innerHeight ? below : rect.top - card.offsetHeight - MARGIN_PX;
  card.style.left = `${Math.max(left, MARGIN_PX)}px`;
  card.style.top = `${Math.max(top, MARGIN_PX)}px`;
}
