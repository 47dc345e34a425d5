// The images of the next message: pasted, dropped or chosen from files.

import { byId, el } from "./dom.js";

/** @type {string[]} as data URLs */
let pending = [];
const list = byId("attachments", HTMLElement);

/** Returns the images, and empties the list. */
export function takeImages() {
  const taken = pending;
  setImages([]);
  return taken;
}

export function hasImages() {
  return pending.length > 0;
}

/** @param {string[]} images */
export function setImages(images) {
  pending = images;
  list.replaceChildren(
    ...images.map((url, index) => {
      const button = el("button", { type: "button", title: "Remove this image" }, thumbnail(url, index));
      button.addEventListener("click", () => setImages(pending.filter((_, other) => other !== index)));
      return el("li", {}, button);
    }),
  );
}

/**
 * @param {string} url
 * @param {number} index
 */
export function thumbnail(url, index) {
  return el("img", { src: url, alt: `Image ${index + 1}`, class: "thumbnail" });
}

/**
 * Returns a message's content in the form of chat completions.
 * @param {string} text
 * @param {string[]} images
 */
export function contentOf(text, images) {
  if (!images.length) return text;
  return [...images.map((url) => ({ type: "image_url", image_url: { url } })), { type: "text", text }];
}

/** @param {Iterable<File>} files */
async function addFiles(files) {
  for (const file of [...files].filter(({ type }) => type.startsWith("image/"))) {
    const reader = new FileReader();
    reader.readAsDataURL(file);
    await new Promise((resolve) => reader.addEventListener("loadend", resolve));
    if (typeof reader.result === "string") setImages([...pending, reader.result]);
  }
}

export function enableImages() {
  const chooser = byId("image-files", HTMLInputElement);
  byId("attach", HTMLButtonElement).addEventListener("click", () => chooser.click());
  chooser.addEventListener("change", () => {
    addFiles(chooser.files ?? []);
    chooser.value = "";
  });
  document.addEventListener("paste", (event) => {
    // An office program offers a picture of the text that was copied, too.
    if (!event.clipboardData?.getData("text/plain")) addFiles(event.clipboardData?.files ?? []);
  });
  document.addEventListener("dragover", (event) => {
    if (event.dataTransfer?.types.includes("Files")) event.preventDefault();
  });
  document.addEventListener("drop", (event) => {
    if (!event.dataTransfer?.files.length) return;
    event.preventDefault(); // or the browser would leave the page to show the file
    addFiles(event.dataTransfer.files);
  });
}
