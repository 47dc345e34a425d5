// The pictures of the next message: pasted, dropped or chosen from files.

import { byId, el } from "./dom.js";
import { selectedModel, state, update } from "./state.js";

const MAX_SIDE_PX = 1600; // every request repeats all pictures of the chat
const MAX_UNCHANGED_BYTES = 500_000;
const chooser = byId("image-files", HTMLInputElement);
const attach = byId("attach", HTMLButtonElement);

/**
 * @param {string} url
 * @param {number} index
 */
export function thumbnail(url, index) {
  return el("img", { src: url, alt: `Image ${index + 1}`, class: "thumbnail" });
}

/** @param {Iterable<File>} chosen */
async function addFiles(chosen) {
  const files = [...chosen];
  if (!files.length) return;
  if (!selectedModel()?.paceline.takes_images) {
    return update({ notice: "This model reads only text. Choose a vision model under Options." });
  }
  update({ notice: "", numImagesLoading: state.numImagesLoading + files.length });
  for (const file of files) {
    const url = await toDataUrl(file).catch(() => "");
    const notice = `${file.name} cannot be read as a picture. Save it as PNG or JPEG.`;
    update({
      numImagesLoading: state.numImagesLoading - 1,
      ...(url ? { images: [...state.images, url] } : { notice }),
    });
  }
}

/** @param {Blob} file */
async function toDataUrl(file) {
  const bitmap = await createImageBitmap(file);
  const scale = Math.min(1, MAX_SIDE_PX / Math.max(bitmap.width, bitmap.height));
  if (scale < 1 || file.size > MAX_UNCHANGED_BYTES || !/^image\/(png|jpeg|webp|gif)$/.test(file.type)) {
    const canvas = new OffscreenCanvas(Math.ceil(scale * bitmap.width), Math.ceil(scale * bitmap.height));
    const context = /** @type {OffscreenCanvasRenderingContext2D} */ (canvas.getContext("2d"));
    context.imageSmoothingQuality = "high";
    context.drawImage(bitmap, 0, 0, canvas.width, canvas.height);
    // JPEG would lose transparency.
    file = await canvas.convertToBlob({ type: file.type === "image/jpeg" ? file.type : "image/webp", quality: 0.9 });
  }
  const reader = new FileReader();
  reader.readAsDataURL(file);
  await new Promise((resolve) => reader.addEventListener("loadend", resolve));
  return `${reader.result ?? ""}`;
}

/** @type {string[] | undefined} */
let drawn;

export function drawAttachments() {
  attach.hidden = !selectedModel()?.paceline.takes_images;
  if (drawn === state.images) return;
  drawn = state.images;
  const items = drawn.map((url, index) => {
    const button = el("button", { type: "button", title: "Remove this image" }, thumbnail(url, index));
    button.addEventListener("click", () => {
      byId("prompt", HTMLElement).focus();
      update({ images: state.images.toSpliced(index, 1), notice: "" });
    });
    return el("li", {}, button);
  });
  byId("attachments", HTMLElement).replaceChildren(...items);
}

attach.addEventListener("click", () => chooser.click());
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
