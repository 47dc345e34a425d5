// Keeps the end of a growing response in view.

/**
 * Scrolls to the end now and whenever the last turn grows, except while the user has scrolled up.
 * @param {HTMLElement} conversation
 * @returns {() => void} scrolls a last time, and stops following
 */
export function followOutput(conversation) {
  let height = 0; // of the conversation before it grew, because one update can add more than a screen
  const follow = () => {
    const { scrollHeight, scrollTop, clientHeight } = conversation;
    if (height - scrollTop - clientHeight < clientHeight / 8) conversation.scrollTo({ top: scrollHeight });
    height = scrollHeight;
  };
  const observer = new ResizeObserver(follow);
  observer.observe(conversation.lastElementChild ?? conversation);
  return () => {
    observer.disconnect();
    follow();
  };
}
