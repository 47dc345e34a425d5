// Entry point: connects the views to the state.

import { newChat, recover } from "./chat.js";
import { drawCluster } from "./cluster.js";
import { drawComposer, prompt } from "./composer.js";
import { drawConversation } from "./conversation.js";
import { byId, setText } from "./dom.js";
import { drawAttachments } from "./images.js";
import { drawKeyForm } from "./key.js";
import { drawSpeculation } from "./speculation.js";
import { state, update, views } from "./state.js";
import { pollStatus } from "./status.js";
import { enableTokenCard } from "./text.js";

const toggleStats = byId("toggle-stats", HTMLButtonElement);
toggleStats.addEventListener("click", () => update({ showsStats: !state.showsStats }));

byId("restart", HTMLButtonElement).addEventListener("click", () => {
  newChat();
  prompt.focus();
});

function drawFrame() {
  byId("stats", HTMLElement).classList.toggle("shown", state.showsStats);
  toggleStats.ariaExpanded = `${state.showsStats}`;
  setText(byId("announcement", HTMLElement), state.announcement);
}

recover();
views.push(drawFrame, drawKeyForm, drawConversation, drawComposer, drawAttachments, drawSpeculation, drawCluster);
update();
enableTokenCard(byId("conversation", HTMLElement));
pollStatus();
