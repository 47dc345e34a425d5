// Keeps the end of the conversation in view, except while the user has scrolled up.

const NEAR_END_PX = 24;

/**
 * @param {HTMLElement} viewport
 * @param {HTMLElement} content
 * @returns {() => void} follows the end again
 */
export function followOutput(viewport, content) {
  let isFollowing = true;
  let lastTop = 0;
  // Only a move upwards counts as leaving, because the content may have grown since the page last scrolled it.
  const noteScroll = () => {
    const { scrollHeight, scrollTop, clientHeight } = viewport;
    if (scrollHeight - scrollTop - clientHeight < NEAR_END_PX) isFollowing = true;
    else if (scrollTop < lastTop) isFollowing = false;
    lastTop = scrollTop;
  };
  viewport.addEventListener("scroll", noteScroll, { passive: true });
  const observer = new ResizeObserver(() => {
    if (isFollowing && content.hasChildNodes()) viewport.scrollTo({ top: viewport.scrollHeight });
    noteScroll();
  });
  observer.observe(content);
  observer.observe(viewport);
  return () => {
    isFollowing = true;
    lastTop = 0;
  };
}
